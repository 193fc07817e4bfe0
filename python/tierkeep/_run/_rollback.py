"""`rollback_to`: a request to go back that takes effect once, however often the job restarts.

The core decides what a request does (`catalog/resume/rollback.rs`). It counts as carried out once a
checkpoint lists it (`Script.rollbacks`).
"""

from __future__ import annotations

from typing import NamedTuple

from tierkeep._base import _advice, _status
from tierkeep._tierkeep import repeat_notice, rollback_step


class Rollback(NamedTuple):
    """One request. The label distinguishes it from earlier ones with the same step."""

    step: int
    label: str
    #: The run lacks the step, and the trainer loads it from a checkpoint of its own.
    is_native: bool = False

    def __str__(self) -> str:
        return f"{self.step}:{self.label}" if self.label else str(self.step)


def parse(given: int | str | None) -> Rollback | None:
    """Checks the argument `rollback_to`."""
    if given is None:
        return None
    return Rollback(rollback_step(str(given)), str(given).partition(":")[2])


def log_repeat(request: Rollback, done: set[str]) -> None:
    """Reports that `request` has no effect, because it is among those that are `done`."""
    _status.report(repeat_notice(str(request), _advice.go_back(str(request), done)))
