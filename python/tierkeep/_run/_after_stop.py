"""Keeps a `save(total, state)` after a stopped loop from marking a half-trained job as finished.

Such a save is stored with a tag that names the stop's step, and the core resumes from that step
(`core/src/catalog/after_stop.rs`). Repeating steps is safe, and skipping them is not.

# Invariants

- The tag depends only on the order of calls, so all ranks agree without waiting for each other.
- A step that was passed to `step` never gets it, and neither does the first save of a stopped loop.
"""

from __future__ import annotations

from collections.abc import Iterable

_TAG = "tierkeep.stopped_at:"


def stop_tag(step: int) -> str:
    """The tag of the saves that follow a stop at `step`."""
    return f"{_TAG}{step}"


def stopped_at(tags: Iterable[str]) -> int | None:
    """The stop's step, if a checkpoint with these tags was saved after a stop."""
    numbers = (tag.removeprefix(_TAG) for tag in tags if tag.startswith(_TAG))
    return next((int(number) for number in numbers if number.isdecimal()), None)


class AfterStop:
    """Follows the calls of one attempt."""

    def __init__(self) -> None:
        self._is_stopped = False
        # Whether the loop may have run further rounds since the newest step.
        self._has_continued = True
        #: The stop's step, once a later one was saved without a call of `step`.
        self.step: int | None = None

    def note_check(self, stops: bool, calls_step: bool) -> None:
        """After `stop_requested`. Without calls of `step`, the next save shows where a loop is."""
        self._is_stopped = stops
        if not stops or not calls_step:
            self._has_continued = True
            self.step = None

    def note_trained(self) -> None:
        """Training has reached a new step."""
        self._has_continued = False
        self.step = None

    def is_at_stop(self) -> bool:
        """Whether the loop was stopped at its newest step, and no later one is saved yet."""
        return self._is_stopped and not self._has_continued and self.step is None
