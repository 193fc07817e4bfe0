"""Keeps a step's directory that Orbax deletes until a newer step is in the most durable tier.

Only the deletion of files is put off. The manager's list of steps changes as usual, so it stays the
same on all processes. If the process dies, the next manager finds the directory, and deletes it.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable
from typing import Any

from tierkeep._job import placeholders
from tierkeep._job.checkpointer import Checkpointer, driver
from tierkeep._tierkeep import Save
from tierkeep.errors import TierkeepError

#: Maps each Checkpointer to the directory of the manager that saves to it.
_roots: weakref.WeakKeyDictionary[Checkpointer, str] = weakref.WeakKeyDictionary()
_deleters: weakref.WeakSet[Deleter] = weakref.WeakSet()


def follow(root: Any, ckpt: Checkpointer, save: Save) -> None:
    """`save` replaces the steps that the manager of `root` deletes next."""
    _roots[ckpt] = str(root)
    placeholders.follow(ckpt, save)


def finish(ckpt: Checkpointer, timeout_s: float) -> None:
    """Before `ckpt` closes: deletes what has waited for its last saves."""
    for deleter in list(_deleters):
        if deleter.waits_for(ckpt):
            with contextlib.suppress(TierkeepError):  # `close` reports it.
                ckpt.wait_all(timeout_s=timeout_s)
            deleter.delete_steps(())


class Deleter:
    """In place of `theirs`, which deletes the directories of `manager`."""

    def __init__(self, theirs: Any, manager: Any) -> None:
        self._theirs = theirs
        self._manager = weakref.proxy(manager)
        self._root = str(manager.directory)
        #: Maps each step to the step that replaces it in each run.
        self._waiting: dict[int, dict[Checkpointer, int]] = {}
        _deleters.add(self)

    def waits_for(self, ckpt: Checkpointer) -> bool:
        return any(ckpt in successors for successors in self._waiting.values())

    def delete_steps(self, steps: Iterable[int]) -> None:
        runs = [ckpt for ckpt, root in list(_roots.items()) if root == self._root]
        successors = {ckpt: driver(ckpt).newest_step for ckpt in runs if driver(ckpt).is_usable}
        if self._waiting:  # The script may have saved one of them again.
            for step in self._manager.all_steps():
                self._waiting.pop(step, None)
        self._waiting |= dict.fromkeys(steps, successors)
        due = [
            step
            for step, newer in self._waiting.items()
            if all(placeholders.may_go(ckpt, step, newer[ckpt]) for ckpt in newer)
        ]
        for step in due:
            del self._waiting[step]
        self._theirs.delete_steps(due)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._theirs, name)
