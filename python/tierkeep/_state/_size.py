"""Estimates the size of a state before its rank is open. It calls no `state_dict`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from tierkeep._state import _jax, _jax_refs, _tree, _types
from tierkeep.errors import InvalidError


def bytes_at_least(state: Any, world_size: int) -> int:
    """A lower bound for this rank's shard, once it trains. A sharded tensor counts as evenly
    divided.
    """
    sizes: dict[int, int] = {}
    moments = 0
    with contextlib.suppress(InvalidError):  # The save reports an invalid state.
        for _, leaf in _tree.leaves(state):
            for tensor in _tensors_in(leaf):
                sizes[id(tensor)] = _size(tensor, world_size)
            moments += _future_moments(leaf, world_size)
    return sum(sizes.values()) + moments


def _future_moments(leaf: Any, world_size: int) -> int:
    """Adam allocates two tensors for each trained parameter, but only in its first step."""
    torch = _types.torch_if_imported()
    if torch is None or type(leaf) not in (torch.optim.Adam, torch.optim.AdamW) or leaf.state:
        return 0
    parameters = [it for group in leaf.param_groups for it in group["params"]]
    return 2 * sum(_size(it, world_size) for it in parameters if it.requires_grad)


def _tensors_in(leaf: Any) -> Iterator[Any]:
    if _types.is_module(leaf):
        yield from leaf.parameters()
    elif _types.is_a(leaf, "torch.optim", "Optimizer"):
        yield from (value for _, value in _tree.leaves(list(getattr(leaf, "state", {}).values())))
    else:
        yield leaf


def _size(tensor: Any, world_size: int) -> int:
    if not _tree.is_tensor(tensor):
        return 0
    tensor = _jax_refs.current(tensor)
    try:
        size = int(tensor.nbytes)
    except (AttributeError, NotImplementedError, RuntimeError, TypeError, ValueError):
        return 0  # It is sparse, lazy, or only a shape.
    is_sharded = hasattr(tensor, "placements") or (
        _jax.is_array(tensor) and not getattr(tensor, "is_fully_addressable", False)
    )
    return size // world_size if is_sharded else size
