"""`Changes`: the signal handlers, hooks and patches of one Checkpointer, which end with it.

# Invariants

- A change that several Checkpointers need is made once, and undone after the last of them.
- Undoing never removes what the script or a library has put on top of a change.
- A closed Checkpointer changes nothing. A forked child counts only its own Checkpointers.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any

Undo = Callable[[], None]


@dataclass
class _Change:
    undo: Undo
    users: int = 0


@dataclass
class _Process:
    changes: dict[Hashable, _Change] = field(default_factory=dict)
    #: Reentrant, because a signal handler or the garbage collector may end a Checkpointer.
    lock: threading.RLock = field(default_factory=threading.RLock)


_by_pid: dict[int, _Process] = {}


class Changes:
    """What one Checkpointer has changed outside itself."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._process = _by_pid.setdefault(self._pid, _Process())
        self._keys: list[Hashable] = []
        self._is_undone = False

    @property
    def is_open(self) -> bool:
        """False after `undo`, and in a forked child."""
        return not self._is_undone and os.getpid() == self._pid

    def make(self, key: Hashable, change: Callable[[], Undo]) -> None:
        """Calls `change`, unless the change with this `key` is in force."""
        if not self.is_open or key in self._keys:
            return
        with self._process.lock:
            made = self._process.changes.get(key) or _Change(change())
            made.users += 1
            self._process.changes[key] = made
            self._keys.append(key)

    def patch(self, owner: object, name: str, wrap: Callable[[Any], Any], layer: str = "") -> None:
        """Replaces an attribute of a class, a module or an object with `wrap` of its value. Two
        patches of one attribute need a `layer` each.
        """
        self.make((id(owner), name, layer), lambda: _patch(owner, name, wrap))

    def undo(self) -> None:
        """Undoes the changes that no other Checkpointer needs, the newest first."""
        if not self.is_open:
            return
        with self._process.lock:
            self._is_undone = True
            while self._keys:
                key = self._keys.pop()
                made = self._process.changes[key]
                made.users -= 1
                if not made.users:
                    del self._process.changes[key]
                    made.undo()


def _patch(owner: object, name: str, wrap: Callable[[Any], Any]) -> Undo:
    is_inherited = name not in vars(owner)
    before = vars(owner).get(name)
    ours = wrap(getattr(owner, name, None))
    setattr(owner, name, ours)

    def undo() -> None:
        if vars(owner).get(name) is not ours:
            return
        if is_inherited:
            delattr(owner, name)
        else:
            setattr(owner, name, before)

    return undo
