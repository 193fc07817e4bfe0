"""Keeps a `save(total, state)` after a stopped loop from marking a half-trained job as finished.

Such a save is stored with a tag that names the stop's step, and the core resumes from that step
(`core/src/catalog/after_stop.rs`). Repeating steps is safe, and skipping them is not.

# Invariants

- The tag depends only on the order of calls, so all ranks agree without waiting for each other.
- A step that was passed to `step` never gets it, and neither does the first save of a stopped loop.
- Nor does the next number, if the optimizer has stepped between `step` and the check for a stop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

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
