"""Replaces attributes of a framework's objects for a while."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base._changes import Changes


@contextlib.contextmanager
def replaced(owner: Any, **values: Any) -> Iterator[None]:
    """Gives an object, a class or a module these attributes."""
    with contextlib.ExitStack() as undo:
        for name, value in values.items():
            if name in vars(owner):
                undo.callback(setattr, owner, name, vars(owner)[name])
            else:
                undo.callback(delattr, owner, name)
            setattr(owner, name, value)
        yield


@contextlib.contextmanager
def wrapped(owner: Any, name: str, around: Callable[..., Any]) -> Iterator[None]:
    """Calls `around` in place of a method, with that method as its first argument."""
    with replaced(owner, **{name: functools.partial(around, getattr(owner, name))}):
        yield


def end_with(changes: Changes, patches: contextlib.ExitStack) -> None:
    """Closes `patches` with a Checkpointer, without keeping the patched objects alive."""
    reference = weakref.ref(patches)

    def undo() -> None:
        if (stack := reference()) is not None:
            stack.close()

    changes.make(undo, lambda: undo)
