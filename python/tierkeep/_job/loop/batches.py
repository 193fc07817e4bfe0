"""`Batches`: collects the batches of a step, although the data may refill one buffer.

A batch is valid only until the next one is read. So the parts that the data can still reach are
copied before that. Reference counts show which parts these are.

# Invariants

- The last batch of a step is never copied, and neither is a part that only the step refers to.
- A generator refers to its batch until it resumes. Large arrays are no longer copied once it has
  let go of one, and until it keeps one. If it has overwritten that one, the step fails.
"""

from __future__ import annotations

import copy
import dataclasses
import math
import sys
from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._base.settings._versions import module_if_has
from tierkeep._job.loaders import sampled
from tierkeep._state import _tree, _types
from tierkeep._state._variables import attributes
from tierkeep.errors import InvalidError

#: A smaller array is copied within about 100 microseconds.
_LARGE_BYTES = 1 << 20
#: About so many values of an array are compared to notice that it was overwritten.
_SAMPLED_VALUES = 4096
_DEPTH_MAX = 8


@dataclasses.dataclass
class _Lent:
    """A large array that the data could still reach when it yielded it."""

    #: Only the array, for `_is_held`.
    holder: list[Any]
    #: Some of its values, if it was not copied.
    sample: Any = None
    #: How often the step's batch has the array itself.
    uses: int = 0


class Batches:
    """One for each loop."""

    def __init__(self, data: Any) -> None:
        has_workers = sampled.inherits(data, "__iter__") and data.num_workers > 0
        self._may_refill = not (has_workers or type(data) in (list, tuple) or _tree.is_tensor(data))
        self._name = type(data).__name__
        #: Whether the data has let go of all large arrays when it was asked for the next batch.
        self._lets_go: bool | None = None

    def take(self, read: Callable[[], Any], count: int) -> list[Any]:
        """The results of `count` calls of `read`, each with the values that it had at first."""
        batches = [read()]
        while len(batches) < count:
            lent: dict[int, _Lent] = {}
            if self._may_refill:
                batches[-1] = self._own(batches, -1, lent, False, 0)
            batches.append(read())
            for one in lent.values():
                if not _is_held(one.holder, 0, one.uses) and not _is_shared(one.holder[0]):
                    self._lets_go = self._lets_go is not False
                    continue
                self._lets_go = False
                if one.uses:
                    self._check(one)
                    batches[-2] = self._own(batches, -2, {}, False, 0)
        return batches

    def _own(self, holder: Any, key: Any, lent: dict[int, _Lent], is_held: bool, depth: int) -> Any:
        """`holder[key]`, with copies of the parts that the data can reach. `is_held`: it can reach
        `holder`.
        """
        is_held = is_held or _is_held(holder, key)
        value = holder[key]
        if _is_array(value):
            return self._own_array(value, lent) if is_held or _is_shared(value) else value
        parts = _parts(value, may_be_any=not is_held or not depth) if depth < _DEPTH_MAX else None
        if parts is None:
            return copy.copy(value) if is_held and isinstance(value, bytearray) else value
        changed = {
            name: own
            for name in ([] if _tree.are_scalars(parts.values()) else parts)
            if (own := self._own(parts, name, lent, is_held, depth + 1)) is not parts[name]
        }
        return _with_parts(value, parts | changed) if is_held or changed else value

    def _own_array(self, array: Any, lent: dict[int, _Lent]) -> Any:
        if getattr(array, "requires_grad", False):
            return array  # The script trains it.
        if self._lets_go is False or not _is_plain(array) or array.nbytes < _LARGE_BYTES:
            return _copy(array)
        one = lent.setdefault(id(array), _Lent([array]))
        if not self._lets_go:
            return _copy(array)
        one.sample = _copy(_sample(array))
        one.uses += 1
        return array

    def _check(self, one: _Lent) -> None:
        before, now = one.sample, _sample(one.holder[0])
        if ((before != now) & (before == before)).any():
            raise InvalidError(
                f"the {self._name} has begun to refill a buffer, and has overwritten a batch that "
                "accumulate= had collected for this step: let it yield a copy of the buffer"
            )


def _references(holder: Any, key: Any) -> int:
    return sys.getrefcount(holder[key])


_OF_HOLDER = _references([object()], 0)


def _is_held(holder: Any, key: Any, known: int = 0) -> bool:
    """Whether `holder[key]` has unknown references. A result of `_parts` adds one to each part."""
    return _references(holder, key) > _OF_HOLDER + known + isinstance(holder, dict)


def _parts(value: Any, *, may_be_any: bool) -> dict[Any, Any] | None:
    """The items or attributes of a container. Another object counts only if it has an array. Unless
    `may_be_any`, it must be a mapping too, because it may be a data set or a tokenizer.
    """
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list) or type(value) is tuple or _is_named_tuple(value):
        return dict(enumerate(value))
    if isinstance(value, type) or callable(value):
        return None
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    found = attributes(value)
    is_batch = (may_be_any or isinstance(value, Mapping)) and _has_array(found)
    return dict(found) if is_batch else None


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
    return _is_torch(value) or (numpy is not None and isinstance(value, numpy.ndarray))


def _is_torch(value: Any) -> bool:
    torch = _types.torch_if_imported()
    return torch is not None and isinstance(value, torch.Tensor)


def _is_plain(array: Any) -> bool:
    """Whether `array` is one block of memory."""
    if not _is_torch(array):
        return not array.dtype.hasobject
    is_dense = array.layout == sys.modules["torch"].strided and not array.is_nested
    return is_dense and not hasattr(array, "__tensor_flatten__") and (array.is_cpu or array.is_cuda)


def _is_shared(array: Any) -> bool:
    """Whether something else may refer to the memory of `array`."""
    if not _is_plain(array):
        return True
    if not _is_torch(array):
        if array.base is None:
            return not array.flags.owndata
        numpy = sys.modules["numpy"]
        is_of_array = isinstance(array.base, numpy.ndarray) and array.base.flags.owndata
        return not is_of_array or _users(array) != _users(numpy.empty(1)[:])
    # Memory of a fixed size is that of another library, unless a DataLoader has moved it.
    is_moved = array.is_cpu and (array.is_shared() or _is_pinned(array))
    if not is_moved and not array.untyped_storage().resizable():
        return True
    alone = sys.modules["torch"].empty(1, device="cpu")
    alone = alone if array._base is None else alone[:]
    return _users(array) != _users(alone)


def _users(array: Any) -> tuple[int, int]:
    """The number of references to the array of which this is a view, and to the storage."""
    if not _is_torch(array):
        return sys.getrefcount(array.base), 0
    storage = array.untyped_storage()
    users = sys.modules["torch"]._C._storage_Use_Count(storage._cdata)  # noqa: SLF001
    return 0 if array._base is None else sys.getrefcount(array._base), users


def _is_pinned(tensor: Any) -> bool:
    return bool(sys.modules["torch"].cuda.is_initialized() and tensor.is_pinned())


def _copy(array: Any) -> Any:
    if not _is_torch(array):
        return array.copy("K")
    if _is_plain(array) and array.is_cpu and _is_pinned(array):
        return sys.modules["torch"].empty_like(array, pin_memory=True).copy_(array)
    return array.clone()


def _sample(array: Any) -> Any:
    count = math.ceil(_SAMPLED_VALUES ** (1 / max(array.ndim, 1)))
    return array[tuple(slice(None, None, max(size // count, 1)) for size in array.shape)]
