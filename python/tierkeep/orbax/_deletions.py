"""Keeps a step's directory that Orbax deletes until a newer step is in the most durable tier.

Only the deletion of files is put off. The manager's list of steps changes as usual, so it stays the
same on all processes. If the process dies, the next manager finds the directory, and deletes it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

from tierkeep._job import storage
from tierkeep.orbax._steps import Run


class Deleter:
    """In place of `theirs`, which deletes the directories of `manager`."""

    def __init__(self, theirs: Any, manager: Any) -> None:
        self._theirs = theirs
        self._manager = weakref.proxy(manager)
        self._root = str(manager.directory)
        #: Maps each step to the step that replaces it in each run.
        self._waiting: dict[int, dict[Run, int]] = {}

    def delete_steps(self, steps: Iterable[int]) -> None:
        runs = [run for run in storage.all_open(Run) if str(run.at.root) == self._root]
        successors = {run: run.newest_step for run in runs}
        for run in runs:
            run.deleters.add(self)
        if self._waiting:  # The script may have saved one of them again.
            for step in self._manager.all_steps():
                self._waiting.pop(step, None)
        self._waiting |= dict.fromkeys(steps, successors)
        due = [
            step
            for step, newer in self._waiting.items()
            if all(run.durability.may_go(step, newer[run]) for run in newer)
        ]
        for step in due:
            del self._waiting[step]
        self._theirs.delete_steps(due)

    def finish(self, run: Run) -> None:
        """Before `run` closes: deletes what has waited for its last saves."""
        if any(run in successors for successors in self._waiting.values()):
            run.wait_before_close(run.how.timeout_s)
            self.delete_steps(())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._theirs, name)
