"""`LeftStep`: the state of a loop that the script has left within a step, as with `break`.

A loop cannot tell `break` from an exception, nor whether the step was trained. So only a clean
close stores that state, and its tags let it be loaded but not resumed (`_after_stop.py`).

# Invariants

- All ranks save the step, or none does. A single rank's shard could otherwise complete a checkpoint
  that the others have saved as trained.
- A rank waits for the others only for seconds, unless all have left the loop in the same step.
- A loop that has not been left does not keep its state or its Checkpointer alive.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from tierkeep._cluster.ranks.group import Group
from tierkeep._run import _stop
from tierkeep._run._session import IDLE_SECONDS, Session

#: How long the other ranks may take to leave the loop too.
_LEAVE_SECONDS = 10.0


class Left(NamedTuple):
    """What the loop would have saved at the end of the step."""

    step: int
    state: Any
    metrics: dict[str, float] | None


class LeftStep:
    """One rank's part."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ask_loop: Callable[[], Callable[[], None] | None] = lambda: None
        self._left: Left | None = None
        self._attempt: str | None = None
        self._group: Group | None = None

    def follow(self, note_if_left: Callable[[], None]) -> None:
        """`take` calls this method of a loop, whose iterator may outlive the `for` statement."""
        self._ask_loop, self._left = weakref.WeakMethod(note_if_left), None

    def note(self, step: int, state: Any, metrics: dict[str, float] | None) -> None:
        """The loop was left in `step`. An exception may be on its way, so this never waits."""
        session = self._session
        is_new, self._left = self._left is None, Left(step, state, metrics)
        if not is_new:
            return
        self._attempt = session.handle.attempt_name()
        if session.world_size == 1:
            return
        # The group keeps its store, even if the script ends the process group before it closes.
        self._group = Group.named(session.rank, session.world_size, f"{self._attempt}/left-{step}")
        if self._group is not None:
            thread = threading.Thread(
                target=self._group.check_in, name="tierkeep-left", daemon=True
            )
            with contextlib.suppress(RuntimeError):  # The interpreter is ending.
                thread.start()

    def take(self, reached: int, saved: int) -> Left | None:
        """What all ranks now save, if anything. `reached` and `saved` are the newest steps that the
        Checkpointer has seen and saved.
        """
        if (note_if_left := self._ask_loop()) is not None:
            note_if_left()
        left, self._left, self._ask_loop = self._left, None, lambda: None
        if left is None or left.step < reached or left.step <= saved:
            return None
        if self._attempt != self._session.handle.attempt_name():
            return None  # The script has restored since.
        return left if self._session.world_size == 1 or self._have_all_left() else None

    def _have_all_left(self) -> bool:
        """Ranks that have left together may close far apart, as after an evaluation on rank 0."""
        group, self._group = self._group, None
        if group is None:
            return False
        checked_at = time.monotonic()

        def is_in_vain() -> bool:
            nonlocal checked_at
            if time.monotonic() - checked_at < _LEAVE_SECONDS:
                return False
            if _stop.is_requested() or not group.have_all_checked_in():
                return True
            checked_at = time.monotonic()
            return self._session.handle.find_loss([]) is not None

        return bool(group.try_decide("saves", True, all, IDLE_SECONDS, is_in_vain))
