"""Prepares the functions that tierkeep registers with PyTorch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from tierkeep._base._changes import Changes, Undo
from tierkeep._base.settings._versions import module_if_has


def uncompiled(hook: Callable[..., None]) -> Callable[..., None]:
    """`hook`, which runs as it is written even if the optimizer's step is compiled."""
    dynamo = module_if_has("torch._dynamo", "disable")  # Each optimizer of PyTorch imports it.
    return hook if dynamo is None else dynamo.disable(hook)


def add_hook(changes: Changes, register: Callable[..., Any], hook: Callable[..., None]) -> None:
    """Calls `register` with `hook`, which is removed with the `changes`."""

    def add() -> Undo:
        handle = register(hook)
        unused = _references(handle)

        def remove() -> None:
            # A script may close in a hook of its own. torch's loop over the hooks would then raise.
            if hasattr(handle, "remove") and _references(handle) <= unused:
                handle.remove()

        return remove

    changes.make(object(), add)


def _references(handle: Any) -> int:
    """How many references the dict of hooks has. A loop over it holds one."""
    hooks = handle.hooks_dict_ref() if hasattr(handle, "hooks_dict_ref") else None
    return 0 if hooks is None else sys.getrefcount(hooks)
