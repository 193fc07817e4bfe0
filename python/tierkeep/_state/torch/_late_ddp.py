"""Lets a `DistributedDataParallel` that the script creates after a restore see the first setup.

DDP averages only the gradients of parameters that train when it is created. If a restore has frozen
some, and training unfreezes them later, the ranks would drift apart. A script that freezes
parameters under DDP must pass `find_unused_parameters`, with which further parameters do no harm.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._state.torch import _tensors

_frozen: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def include(params: list[Any], changes: Changes) -> None:
    """`params` are those that a restore has frozen."""
    if params:
        _frozen.update((id(one), one) for one in params if _tensors.local(one) is one)
        changes.patch(sys.modules["torch"].nn.parallel.DistributedDataParallel, "__init__", _thawed)


def _thawed(original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def create(*args: Any, **options: Any) -> None:
        given = inspect.signature(original).bind(*args, **options).arguments
        known = list(_frozen.values()) if given.get("find_unused_parameters") else []
        params = [param for param in known if not param.requires_grad]
        for param in params:
            param.requires_grad = True
        try:
            original(*args, **options)
        finally:
            for param in params:
                param.requires_grad = False

    return create
