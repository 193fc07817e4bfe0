"""Finds DistributedDataParallel in a state. Most states have the inner model, so it is remembered.

That is a reason to compare the ranks' tensors (`_run/_store_once.py`), and proves no equality. DDP
also remembers what has happened under `no_sync`, which a resume must put back.
"""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Collection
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


def wrappers() -> list[Any]:
    """All in this process. That takes long, but a model has no reference to its wrapper."""
    if distributed() is None:
        return []
    kind = sys.modules["torch"].nn.parallel.DistributedDataParallel
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def exists() -> bool:
    """Whether this process has a wrapper over all ranks. It takes as long as `wrappers`."""
    return any(map(_spans_all_ranks, wrappers()))


def is_unsynced(wrapper: Any) -> bool:
    """Whether its last forward pass has led to no reduction."""
    return not getattr(wrapper, "require_forward_param_sync", True)


def resume_unsynced(used: Collection[int]) -> None:
    """For the ids of parameters that will get gradients from `no_sync`. DDP must reduce these even
    if no later pass uses them, and must not send rank 0's buffers before that.
    """
    for wrapper in wrappers() if used else ():
        params = [one for one in wrapper.parameters() if id(one) in used and one.requires_grad]
        wrapper.require_forward_param_sync &= not params
        for param in params if wrapper.find_unused_parameters and not wrapper.static_graph else ():
            param.backward(sys.modules["torch"].zeros_like(param))  # Only this marks it as used.
