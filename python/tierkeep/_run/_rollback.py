"""`rollback_to`: a request to go back that takes effect once, however often the job restarts.

The core decides what a request does (`catalog/resume/rollback.rs`). It counts as carried out once a
checkpoint lists it (`Script.rollbacks`).
"""

from __future__ import annotations

from typing import NamedTuple

from tierkeep._base import _advice, _status
from tierkeep._tierkeep import repeat_notice, rollback_steps
from tierkeep.errors import InvalidError


class Rollback(NamedTuple):
    """One request. The label distinguishes it from earlier ones with the same step."""

    step: int
    label: str
    #: The run lacks the step, and the trainer loads it from a checkpoint of its own.
    is_native: bool = False
    #: The steps whose data is left out, as the label says.
    skip: int = 0
    #: The user's request, if this one starts a branch over in its place.
    given: Rollback | None = None

    def __str__(self) -> str:
        return f"{self.step}:{self.label}" if self.label else str(self.step)

    def for_branch(self) -> Rollback:
        """The request that starts a branch over, if this one names the branch's first step."""
        return self._replace(step=0, label=str(self), given=self) if self.step else self


def parse(given: int | str | None, *, can_skip: bool = False) -> Rollback | None:
    """Checks the argument `rollback_to`. `can_skip`: the caller follows the job's data."""
    if given is None:
        return None
    step, skip = rollback_steps(str(given))
    if skip and not can_skip:
        raise InvalidError(
            f"tierkeep cannot skip the data of {skip} steps, because it does not choose this job's "
            "batches. It does with loop(..., data=), Lightning and Accelerate. Go back with "
            f"{_advice.go_back(step)}, and give the job other data or another seed for its order"
        )
    return Rollback(step, str(given).partition(":")[2], skip=skip)


def log_repeat(request: Rollback, done: set[str]) -> None:
    """Reports that `request` has no effect, because it is among those that are `done`."""
    if request.given is not None:
        request, done = request.given, {one.removeprefix("0:") for one in done}
    _status.report(repeat_notice(str(request), _advice.go_back(str(request), done)))
