"""Saves that follow a script's loop, whose steps may not have been trained.

Such a save gets a tag that names the last trained step. It can be loaded, but the core resumes from
that step (`core/src/catalog/after_stop.rs`). Repeating steps is safe, and skipping them is not.

`AfterStop` keeps a `save(total, state)` after a stopped loop from marking a half-trained job as
finished. `LeftStep` has the state of a last step that was not saved: one in which the script has
left `loop`, or one that it has passed to `step`. A loop cannot tell `break` from an exception, so
only a clean close stores that state. The script may have changed it by then.

# Invariants

- The tag depends only on the order of calls, so all ranks agree without waiting for each other.
- A `save` of a step that was passed to `step` never gets it, nor the first one of a stopped loop.
- Nor does the next number, if the optimizer has stepped between `step` and the check for a stop.
- All ranks save a step that may be half trained, or none does. A single rank's shard could
  otherwise complete a checkpoint that the others have saved as trained.
- After a `break`, a rank waits for the others only for seconds, unless all have left in that step.
- Ranks that end at different steps store none, because no checkpoint would become complete.
- A loop that has not been left does not keep its state or its Checkpointer alive.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from tierkeep._cluster.ranks.group import Group
from tierkeep._cluster.ranks.store import until
from tierkeep._run import _stop
from tierkeep._run._session import IDLE_SECONDS, Session

#: How long the other ranks may take to leave the loop too.
_LEAVE_SECONDS = 10.0
#: How often a rank that waits for the others' close asks whether one is lost.
_LOSS_SECONDS = 2.0
_TAG = "tierkeep.stopped_at:"
_LEFT_TAG = "tierkeep.left_loop"


def stop_tag(step: int) -> str:
    """The tag of the saves that follow a stop at `step`."""
    return f"{_TAG}{step}"


def left_tags(saved: int) -> list[str]:
    """The tags of the step in which a script has left its loop. The run resumes from `saved`."""
    return [stop_tag(saved), _LEFT_TAG]


def is_mark(tag: str) -> bool:
    """Whether this is one of these tags."""
    return tag == _LEFT_TAG or tag.startswith(_TAG)


def stopped_at(tags: Iterable[str]) -> int | None:
    """The stop's step, if a checkpoint with these tags was saved after a stop."""
    numbers = (tag.removeprefix(_TAG) for tag in tags if tag.startswith(_TAG))
    return next((int(number) for number in numbers if number.isdecimal()), None)


class AfterStop:
    """Follows the calls of one attempt. `updates` returns how often the optimizer has stepped."""

    def __init__(self, updates: Callable[[], int]) -> None:
        self._updates = updates
        self._updates_at_step = 0
        # Whether the loop had trained after its newest step when it checked for a stop.
        self._is_ahead = False
        self._is_stopped = False
        # Whether the loop may have run further rounds since the newest step.
        self._has_continued = True
        #: The stop's step, once a later one was saved without a call of `step`.
        self.step: int | None = None

    def note_check(self, stops: bool, calls_step: bool) -> None:
        """After `stop_requested`. Without calls of `step`, the next save shows where a loop is."""
        if stops and not self._is_stopped:
            self._is_ahead = self._updates() > self._updates_at_step
        self._is_stopped = stops
        if not stops or not calls_step:
            self._has_continued = True
            self.step = None

    def note_trained(self) -> None:
        """Training has reached a new step."""
        self._updates_at_step = self._updates()
        self._is_ahead = False
        self._has_continued = False
        self.step = None

    def may_be_untrained(self, ahead: int) -> bool:
        """Whether a save `ahead` steps after the newest one is the first that follows a stop."""
        if ahead <= 0 or (ahead == 1 and self._is_ahead):
            return False
        return self._is_stopped and not self._has_continued and self.step is None


class Left(NamedTuple):
    """What a save at the end of the step would have got."""

    step: int
    state: Callable[[], Any]
    metrics: Mapping[str, float | None] | None
    #: Whether the script has reported the step's end, by a call of `step`.
    is_complete: bool


class LeftStep:
    """One rank's part in saving the last step at the close."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ask_loop: Callable[[], Callable[[], None] | None] = lambda: None
        self._left: Left | None = None
        self._attempt: str | None = None
        self._group: Group | None = None
        #: Of a script that calls `step`: the ranks that will close, and the attempt's name.
        self._closing: tuple[Group | None, str | None] = None, None
        self._has_reported = False

    def follow(self, note_if_left: Callable[[], None]) -> None:
        """`take` calls this method of a loop, whose iterator may outlive the `for` statement."""
        self._ask_loop, self._left = weakref.WeakMethod(note_if_left), None

    def note_unsaved(
        self, step: int, state: Callable[[], Any], metrics: Mapping[str, float | None] | None
    ) -> None:
        """The script has passed `step`, which was not due, and may be its last."""
        session, self._left = self._session, Left(step, state, metrics, is_complete=True)
        attempt = session.opened.attempt_name() if session.opened else None
        if session.world_size > 1 and attempt != self._closing[1]:
            self._closing = session.group("closing"), attempt  # It outlives the process group.

    def report_close(self, reached: int | None) -> None:
        """Call it before `take`. `reached` is None if this rank has failed."""
        if (group := self._closing[0]) is not None and not self._has_reported:
            self._has_reported = True
            group.check_in(f"reached-{reached}")
            group.check_in()

    def note(self, step: int, state: Any, metrics: dict[str, float] | None) -> None:
        """The loop was left in `step`. An exception may be on its way, so this never waits."""
        session = self._session
        is_new = self._left is None or self._left.is_complete
        self._left = Left(step, lambda: state, metrics, is_complete=False)
        if not is_new:
            return
        self._attempt = session.handle.attempt_name()
        if session.world_size == 1:
            return
        # The group keeps its store, even if the script ends the process group before it closes.
        self._group = session.group(f"left-{step}")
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
        if left.is_complete:
            # A restore may have gone back.
            return left if left.step == reached and self._have_all_reached(reached) else None
        if self._attempt != self._session.handle.attempt_name():
            return None  # The script has restored since.
        return left if self._session.world_size == 1 or self._have_all_left() else None

    def _have_all_reached(self, step: int) -> bool:
        """Waits until the others close, as the close of a saved step does."""
        session, group = self._session, self._closing[0]
        if session.settings["savers"] == [session.rank]:
            return True
        if group is None:
            return session.rank in session.settings["savers"]
        with contextlib.suppress(RuntimeError):  # The store has ended.
            for _ in range(int(IDLE_SECONDS / _LOSS_SECONDS)):
                is_over = until(group.have_all_checked_in, _LOSS_SECONDS, backoff=0.01)
                if is_over or _stop.is_requested() or session.find_loss() is not None:
                    break
            return group.have_all_checked_in(f"reached-{step}")
        return False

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
            return self._session.find_loss() is not None

        return bool(group.try_decide("saves", True, all, IDLE_SECONDS, is_in_vain))
