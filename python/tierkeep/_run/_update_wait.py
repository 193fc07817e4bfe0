"""`UpdateWait`: puts off scheduled saves and stops while gradients wait for an optimizer.

# Invariants

- All ranks get the same answer for a step, if all ask. Ranks that cannot agree never wait.
- A step looks at the gradients only if it would otherwise save, stop, or plan either.
- Every wait ends, even if the script never uses or clears some gradients.
"""

from __future__ import annotations

import dataclasses
import logging
import time

from tierkeep._run._agreement import Agreement
from tierkeep._state.torch._gradients import Gradients

logger = logging.getLogger("tierkeep")

#: A wait ends after so many steps, or steps with an update of some optimizer, or seconds.
_STEPS_MAX, _UPDATES_MAX, _SECONDS_MAX = 1024, 32, 600.0


@dataclasses.dataclass
class _Wait:
    began: float
    #: The result of `Gradients.updates` at the last step.
    count: int
    steps: int = 0
    updates: int = 0


class UpdateWait:
    """One rank's part."""

    def __init__(self, gradients: Gradients, agreement: Agreement) -> None:
        self._gradients, self._agreement = gradients, agreement
        #: A script may keep its number while it accumulates, so the calls with it are counted.
        self._step = self._repeats = -1
        self._is_urgent = False
        #: None until the step asks.
        self._answer: bool | None = False
        self._wait: _Wait | None = None
        #: Those whose gradients have outlasted a wait.
        self._ignored: set[int] = set()

    def begin_step(self, step: int, *, may_accumulate: bool, is_urgent: bool) -> None:
        """`may_accumulate` is the same on all ranks. `is_urgent`: this rank prefers not to wait."""
        self._gradients.end_round()
        self._repeats = self._repeats + 1 if step == self._step else 0
        self._step, self._is_urgent = step, is_urgent
        if not self._answer:
            self._wait = None
        self._answer = None if may_accumulate else False

    @property
    def is_waiting(self) -> bool:
        """Whether `waits` has returned True in this step."""
        return bool(self._answer)

    def waits(self) -> bool:
        """Whether this step neither saves by the schedule nor stops."""
        if self._answer is None:
            self._answer = self._agreement.waits(f"{self._step}-{self._repeats}", self._proposes)
        return self._answer

    def _proposes(self) -> bool:
        waiting = self._gradients.waiting(self._ignored)
        if not waiting:
            self._ignored.clear()
        if self._is_urgent or waiting <= self._ignored:
            return False
        now, count = time.monotonic(), self._gradients.updates()
        wait = self._wait = self._wait or _Wait(now, count)
        wait.steps += 1
        wait.updates += count > wait.count
        wait.count = count
        if wait.steps > _STEPS_MAX or wait.updates >= _UPDATES_MAX:
            self._ignored |= waiting
        elif now - wait.began < _SECONDS_MAX:
            return True
        logger.info("step %d no longer waits for an optimizer to use its gradients", self._step)
        return False
