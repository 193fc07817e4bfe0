"""`Batches`: collects the batches of a step, although the data may refill one buffer.

A batch is valid only until the next one is read. So each batch of a step but the last is copied
before that, unless a worker process has made it, or the data is a list or a tensor.
"""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._base.settings._versions import module_if_has
from tierkeep._job.loaders.parts import is_loader
from tierkeep._state import _encoded, _tree, _types
from tierkeep._state._variables import attributes

_DEPTH_MAX = 8
#: The loaders of these packages put no batch into a buffer after a worker has made it.
_LIBRARIES = ("torch.", "torchdata.", "accelerate.")


class Batches:
    """One for each loop."""

    def __init__(self, data: Any) -> None:
        is_plain = is_loader(data) and type(data).__iter__.__module__.startswith(_LIBRARIES)
        has_workers = is_plain and data.num_workers > 0
        self._may_refill = not (has_workers or type(data) in (list, tuple) or _tree.is_tensor(data))

    def take(self, read: Callable[[], Any], count: int) -> list[Any]:
        """The results of `count` calls of `read`, each with the values that it had at first."""
        earlier = [_copied(read()) if self._may_refill else read() for _ in range(count - 1)]
        return [*earlier, read()]


def _copied(value: Any, depth: int = _DEPTH_MAX) -> Any:
    """`value` with new arrays in new containers."""
    if _is_array(value):
        return value if getattr(value, "requires_grad", False) else _copy(value)
    parts = _parts(value) if depth else None
    if parts is None:
        return copy.copy(value) if isinstance(value, bytearray) else value
    if not _tree.are_scalars(parts.values()):
        parts = {name: _copied(part, depth - 1) for name, part in parts.items()}
    return _with_parts(value, parts)


def _parts(value: Any) -> dict[Any, Any] | None:
    """The items or attributes of a container. Another object counts only if it has an array."""
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list) or type(value) is tuple or _is_named_tuple(value):
        return dict(enumerate(value))
    if isinstance(value, type) or callable(value):
        return None
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    found = attributes(value)
    return dict(found) if _has_array(found) else None


def _has_array(found: Mapping[str, Any]) -> bool:
    groups = [found, *(one for one in found.values() if isinstance(one, Mapping))]
    return any(_is_array(one) for group in groups for one in group.values())


def _is_named_tuple(value: Any) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_make")


def _with_parts(value: Any, parts: dict[Any, Any]) -> Any:
    if isinstance(value, tuple):
        return getattr(value, "_make", tuple)(parts.values())
    new = copy.copy(value)
    for key, part in parts.items():
        if isinstance(new, dict | list):
            new[key] = part
        else:
            object.__setattr__(new, key, part)
    return new


def _is_array(value: Any) -> bool:
    """JAX's arrays do not count, because they never change."""
    numpy = module_if_has("numpy", "ndarray")
    return _types.is_torch_tensor(value) or (numpy is not None and isinstance(value, numpy.ndarray))


def _copy(array: Any) -> Any:
    if not _types.is_torch_tensor(array):
        return array.copy("K")
    torch = sys.modules["torch"]
    if _encoded.is_dense_tensor(array) and torch.cuda.is_initialized() and array.is_pinned():
        return torch.empty_like(array, pin_memory=True).copy_(array)
    return array.clone()
