"""`Stage`: one of several loops that a script runs in a row on one Checkpointer.

# Invariants

- A loop that follows a completed one begins with the live state, unless the run has a checkpoint
  from within it.
- Each checkpoint records where the earlier stages have ended, and those steps are kept. A start
  restores each of them in turn, so the code between two loops always sees the same state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

from tierkeep._base import _advice
from tierkeep._base._facts import Restored
from tierkeep._job.loop.progress import Progress, ends_in
from tierkeep._job.parts import Parts
from tierkeep._job.patches import replaced
from tierkeep._state._script import split_record
from tierkeep._tierkeep import Found
from tierkeep.errors import CheckpointNotFoundError, InvalidError


class Ended(NamedTuple):
    """What a completed loop leaves to the next one."""

    #: The last steps of all loops so far.
    ends: list[int]
    progress: Progress
    #: The state that the loop was given, and the one that it has ended with.
    states: tuple[Any, Any]


class Stage:
    """Chooses where one call of `loop` begins. `restore` has its arguments for the restore."""

    def __init__(self, parts: Parts, restore: dict[str, Any]) -> None:
        self._session, self._restorer = parts.session, parts.restorer
        self.previous: Ended | None = None
        if not restore.get("read_only"):
            self.previous, self._restorer.ended_stage = self._restorer.ended_stage, None
        self.ends = self.previous.ends if self.previous else []
        request = self._restorer.parse_rollback(restore.get("rollback_to"))
        is_new = request is not None and str(request) not in self._restorer.script.rollbacks
        self.goes_back = is_new or any(restore.get(it) is not None for it in ("step", "attempt"))
        #: Whether the loop continues with the state as the script has left it.
        self.is_live = bool(self.ends) and self.ends[-1] == self._restorer.newest_step
        #: Whether the run is in a later stage, so that the loop has no step left.
        self.is_past = False
        #: Repeats the restore.
        self.fill_again: Callable[[], Restored | None] | None = None

    def begin(self, restore: Callable[[], Restored | None]) -> Restored | None:
        """Calls `restore`, unless the loop begins with the live state."""
        if self.is_live and not self.goes_back:
            return None
        self.is_live = False
        with replaced(self._restorer, around_fill=self._fill):
            return restore()

    def _fill(self, found: Found | None, fill: Callable[[Any], Restored | None]) -> Restored | None:
        record = split_record(found.tree)[1] if found else None
        ends, number = ends_in(record), len(self.ends)
        is_past = found is not None and len(ends) > number
        self._restorer.past_stage_steps = (ends[number], found.step) if found and is_past else None
        if found and self.ends and self.ends[-1] == found.step and len(ends) < number:
            self.is_live = True
            return None
        if not is_past:
            self.fill_again = lambda: fill(found)
            return fill(found)
        self.is_past = True
        self._restorer.script.continue_record(record)
        with replaced(self._restorer, is_past_stage=True):
            return fill(self._end_of(number, ends[number]))

    def _end_of(self, number: int, step: int) -> Found:
        session, branch = self._session, self._restorer.branch
        with contextlib.suppress(CheckpointNotFoundError):
            return session.reader().choose_for(session.rank, step)
        with contextlib.suppress(CheckpointNotFoundError):
            if branch is not None:
                return branch.open().choose_for(session.rank, step)
        self._restorer.failed_step = step
        raise CheckpointNotFoundError(
            f"loop {number + 1} of the script has ended at step {step}, and the code after it "
            f"needs that state, but {session.name} no longer has it. Copy that step back into the "
            f"run, or {_advice.new_run(session.advisor.used)}"
        )

    def live_state(self, given: Any) -> Any:
        """An immutable state that the last loop was given too has none of that loop's steps."""
        first, last = self.previous.states if self.previous else (None, None)
        return last if self.is_live and given is first else given

    def check_length(self, start: int, total: int) -> None:
        """Raises if a stage that the run has left would now end elsewhere."""
        if self.is_past and total != start:
            self._restorer.failed_step = start
            raise InvalidError(
                f"loop {len(self.ends) + 1} of the script now ends at step {total}, but it has "
                f"ended at step {start} in {self._session.name}, which has gone on to a later "
                "loop. Undo that change, or train on from there with "
                f"{_advice.go_back(min(start, total))}"
            )

    def keep_previous(self) -> None:
        """Before the first step of a live stage. Retention keeps the newest step with each tag."""
        self._session.handle.add_to_saved(self.ends[-1], ({}, [f"end-of-loop-{len(self.ends)}"]))

    def end(self, progress: Progress, given: Any, last: Any) -> None:
        """The loop is complete."""
        self._restorer.ended_stage = Ended([*self.ends, progress.step], progress, (given, last))
