"""Tensor subclasses that have no memory of their own, seen through torch's protocols.

A *wrapper*, such as a weight that trains in float8, has all its values in one plain tensor. Any
other subclass, such as a quantized moment, consists of *parts* whose meaning only its class knows.

This module never imports torch: a script that has such a tensor has imported it.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import sys
from collections.abc import Callable
from typing import Any

from tierkeep._state._types import is_torch_tensor


def is_subclass(value: Any) -> bool:
    """Whether `value` is a tensor whose class implements torch's operators itself."""
    dispatch = getattr(type(value), "__torch_dispatch__", None)
    return dispatch is not None and dispatch is not sys.modules["torch"].Tensor.__torch_dispatch__


def has_parts(value: Any) -> bool:
    """Whether `value` is a subclass that can be taken apart and put together again."""
    if not is_subclass(value):
        return False
    return hasattr(value, "__tensor_flatten__") and hasattr(value, "__tensor_unflatten__")


def flattened(tensor: Any) -> tuple[dict[str, Any], Any]:
    """The parts of a subclass by name, and its other attributes."""
    names, context = tensor.__tensor_flatten__()
    return {name: getattr(tensor, name) for name in names}, context


def plain_parts(tensor: Any) -> list[Any]:
    """The plain tensors that `tensor` consists of."""
    if not has_parts(tensor):
        return [tensor]
    parts, _ = flattened(tensor)
    return [plain for part in parts.values() for plain in plain_parts(part)]


def mapped(tensor: Any, convert: Callable[[Any], Any]) -> Any:
    """A tensor of the same class, in which each plain tensor is converted."""
    if not has_parts(tensor):
        return convert(tensor)
    parts, context = flattened(tensor)
    converted = {name: mapped(part, convert) for name, part in parts.items()}
    return type(tensor).__tensor_unflatten__(converted, context, tensor.shape, tensor.stride())


def unwrapped(tensor: Any) -> Any:
    """The plain tensor inside a wrapper. Any other value is returned as it is."""
    if not is_subclass(tensor) or hasattr(tensor, "__create_chunk_list__"):
        return tensor
    if hasattr(tensor, "__get_tensor_shard__"):
        metadata = importlib.import_module("torch.distributed.checkpoint.metadata")
        inner = tensor.__get_tensor_shard__(metadata.MetadataIndex("", (0,) * tensor.ndim, 0))
    else:
        inner = _only_part(tensor)
    if inner is tensor or not _has_same_form(inner, tensor):
        return tensor
    inner = unwrapped(inner)
    return tensor if is_subclass(inner) else inner


def _only_part(tensor: Any) -> Any:
    if not has_parts(tensor):
        return None
    parts, context = flattened(tensor)
    if len(parts) > 1 and any(_has_same_form(part, tensor) for part in parts.values()):
        # `state_dict` detaches, so a part that `detach` drops is only a cache.
        detached = tensor.detach()
        if type(detached) is type(tensor):
            parts, context = flattened(detached)
    if len(parts) != 1 or _may_have_numbers(context):
        return None
    return next(iter(parts.values()))


def _has_same_form(part: Any, tensor: Any) -> bool:
    return is_torch_tensor(part) and bool(part.shape == tensor.shape and part.dtype == tensor.dtype)


def _may_have_numbers(context: Any) -> bool:
    """A number, such as a scale, may belong to the values, and an unknown object may hold one."""
    if dataclasses.is_dataclass(context) and not isinstance(context, type):
        context = [getattr(context, field.name) for field in dataclasses.fields(context)]
    if isinstance(context, dict):
        context = list(context.values())
    if isinstance(context, list | tuple):
        return any(map(_may_have_numbers, context))
    torch = sys.modules["torch"]
    settings = (type(None), bool, str, enum.Enum, torch.dtype, torch.device)
    return not isinstance(context, settings)
