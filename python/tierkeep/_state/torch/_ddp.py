"""Finds DistributedDataParallel in a state. Most states have the inner model, so it is remembered.

This is only a reason to compare the ranks' tensors (`_run/_store_once.py`). It proves no equality.
"""

from __future__ import annotations

import weakref
from typing import Any

from tierkeep._cluster.ranks.store import distributed
from tierkeep._state import _tree, _types
from tierkeep._state.torch._trained import model_of

_models: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def note(wrapper: Any, inner: Any) -> None:
    """Remembers `inner` if `wrapper` is a DDP over all ranks."""
    if _spans_all_ranks(wrapper):
        _models[id(inner)] = inner


def is_in(state: Any) -> bool:
    """Whether `state` has such a model, or such a wrapper."""
    if distributed() is None:
        return False
    for _, live in _tree.leaves(state, tensors=False):
        model = model_of(live)
        if id(model) in _models or _spans_all_ranks(model):
            return True
    return False


def _spans_all_ranks(wrapper: Any) -> bool:
    """The wrapper may be compiled."""
    dist = distributed()
    if dist is None or not _types.is_module(wrapper):
        return False
    wrapper = getattr(wrapper, "_orig_mod", wrapper)
    is_ddp = _types.is_a(wrapper, "torch.nn.parallel", "DistributedDataParallel")
    return is_ddp and bool(wrapper.process_group.size() == dist.get_world_size())
