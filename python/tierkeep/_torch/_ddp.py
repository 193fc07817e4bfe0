"""Remembers which models were given in DistributedDataParallel, because states have the inner one.

This is only a reason to compare the ranks' tensors (`_run/_store_once.py`). It proves no equality.
"""

from __future__ import annotations

import sys
import weakref
from typing import Any

from tierkeep._ranks.store import distributed
from tierkeep._state import _tree
from tierkeep._torch._trained import Trained

_models: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def note(wrapper: Any, inner: Any) -> None:
    """Remembers `inner` if `wrapper`, which may be compiled, is a DDP over all ranks."""
    wrapper = getattr(wrapper, "_orig_mod", wrapper)
    dist = distributed()
    is_ddp = isinstance(wrapper, sys.modules["torch"].nn.parallel.DistributedDataParallel)
    if is_ddp and dist is not None and wrapper.process_group.size() == dist.get_world_size():
        _models[id(inner)] = inner


def is_in(state: Any) -> bool:
    """Whether `state` has such a model."""
    if not _models:
        return False
    leaves = (live for _, live in _tree.leaves(state, tensors=False))
    return any(id(live.model if isinstance(live, Trained) else live) in _models for live in leaves)
