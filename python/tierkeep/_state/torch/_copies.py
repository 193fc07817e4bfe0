"""Copies of an object's state, which a restore compares with or goes back to."""

from __future__ import annotations

import contextlib
import copy
from dataclasses import dataclass
from typing import Any

from tierkeep._state import _jax_refs, _tree, _types
from tierkeep._state.torch import _tensors


def is_tensor_or_array(value: Any) -> bool:
    return _types.is_torch_tensor(value) or _types.is_a(value, "numpy", "ndarray")


@dataclass(slots=True)
class _Offloaded:
    """The copy of a device tensor. It is on the host, because the device may have no room."""

    values: Any
    device: Any


@dataclass(slots=True)
class _OfRef:
    """The copy of a mutable array of JAX. Compiled functions may use the ref, so it is refilled."""

    ref: Any
    values: Any


def copied(tree: Any, back: bool = False) -> Any:
    """A copy with new containers and new tensors. Other values are shared. With `back`, returns the
    tensors of such a copy to their devices.
    """
    if isinstance(tree, _Offloaded):
        return tree.values.to(tree.device)
    if isinstance(tree, _OfRef):
        tree.ref[...] = tree.values
        return tree.ref
    if not back and _jax_refs.is_ref(tree):
        return _OfRef(tree, tree[...])
    if not back and is_tensor_or_array(tree) and not _tensors.lacks_storage(tree):
        with contextlib.suppress(Exception):
            if _tensors.is_dense(tree) and not tree.is_cpu:
                return _Offloaded(tree.detach().cpu(), tree.device)
            return tree.copy() if not hasattr(tree, "detach") else tree.detach().clone()
        return tree
    if isinstance(tree, dict):
        same = copy.copy(tree)
        for key, value in tree.items():
            same[key] = copied(value, back)
        return same
    if type(tree) is list:
        return tree.copy() if _tree.are_scalars(tree) else [copied(one, back) for one in tree]
    if type(tree) is tuple:
        return tuple(copied(one, back) for one in tree)
    return tree


def cloned(tree: Any) -> Any:
    """Like `copied`, with each tensor on its own device."""
    return copied(copied(tree), back=True)


def counters(tree: Any) -> Any:
    """Only the ints of a state, such as counters. Other values may not be comparable."""
    if isinstance(tree, dict):
        return {key: counters(value) for key, value in tree.items()}
    return tree if isinstance(tree, int) else None
