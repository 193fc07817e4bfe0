"""`Schedule`: decides which steps of one rank are saved, and after which one it stops.

A call of `step` that repeats its number after a backward pass is within the next step, because the
script counts its updates. Such a call neither saves nor stops.
"""

from __future__ import annotations

import logging
import operator
import time
from collections.abc import Iterable, Mapping
from typing import Any

from tierkeep._base import _advice
from tierkeep._base.settings._checks import integer
from tierkeep._run import _abort, _stop, _supervisor
from tierkeep._run._agreement import Agreement
from tierkeep._run._restorer import Restorer
from tierkeep._run._session import Session
from tierkeep._run.checks.base import Check
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# A metric that every step has may improve at every step. It causes saves only while all saves have
# taken less than these seconds plus this share of the job's time.
_BEST_SECONDS, _BEST_SHARE = 60.0, 0.05
# Calls of `step` that are so far apart follow evaluations, and do not only accumulate gradients.
_EPOCH_STEPS_MIN = 10


class Schedule:
    """The steps of one Checkpointer."""

    def __init__(self, session: Session, restorer: Restorer) -> None:
        self._session, self._restorer = session, restorer
        self._policy = policy = restorer.policy
        self._kept, self._agreement = restorer.kept, Agreement(session)
        self._is_within_step = False
        # The attempt and the step for which `every="auto"` has last asked for a save.
        self._auto_saved: tuple[int | None, int] | None = None
        self.listener = _stop.Listener(session, policy.stop_signals)
        self._last_step = _stop.LastStep(self.listener)
        _stop.protect_workers(session.changes, policy.stop_signals)
        self._saved_at = self._opened_at = time.monotonic()
        #: How often `step` was called.
        self.step_calls = 0
        #: Whether the script has called `stop_requested`, and so handles a stop itself.
        self.is_stop_checked = False
        #: Whether `stop_requested` has ended the script's loop.
        self.has_stopped = False
        #: The same for any loop.
        self.is_stopping = False
        self._is_asked = False  # `step` has asked for the next save.
        self._has_skipped = False

    def wants(
        self,
        step: int,
        metrics: Mapping[str, float | None] | None = None,
        *,
        has_tags: bool = False,
    ) -> bool:
        """Whether `step` has to be saved. Called once for each step."""
        before, number = self._restorer.newest_step, self.note_step(step)
        self.step_calls += 1
        if number < before or self._kept.missed is not None:
            self._restorer.checks.run(Check.stepped, number, before)
            self._kept.missed = None
        is_evaluation = self._kept.is_evaluation(number, metrics)
        is_repeat = (
            number == before and not has_tags and not (is_evaluation and self.step_calls > 1)
        )
        is_within = self._is_within_step = is_repeat and self._restorer.gradients.are_pending()
        if self._session.world_size == 1 and self._last_step.is_now(is_within_step=is_within):
            if self._session.opened is not None:
                # No tier skips this step.
                self._session.handle.stop_requested(number, self._policy.every, True)
            return True
        if is_within:
            return False
        # A script may skip the numbers that `every` divides.
        self._is_asked = self.is_scheduled(number, min(before, number - 1))
        self._is_asked |= has_tags and bool(self._policy.auto)
        is_rare = number - before >= _EPOCH_STEPS_MIN
        may_count = metrics is not None and (is_evaluation or is_rare or self._policy.auto)
        if may_count and not self._is_asked and self._kept.is_among_best(metrics):
            # Only a single process can be sure that all ranks have this value.
            self._is_asked = self._session.world_size == 1 and (is_evaluation or self._has_time())
            # A first call cannot tell an evaluation from a metric that every step has.
            if not self._is_asked and self.step_calls > 1:
                self._kept.missed = number
        if not self._is_asked:
            self._restorer.check_begun()
        return self._is_asked

    def is_scheduled(self, step: int, before: int) -> bool:
        """Whether `step`, which follows `before`, is due. Call it before `stop_requested`."""
        return self._is_planned(step, before) or self._restorer.owes_first_step

    def _is_planned(self, step: int, before: int) -> bool:
        if not self._policy.auto:
            if _is_multiple(step, before, self._kept.intervals, above=self._policy.every):
                return True
            return step // self._policy.every > before // self._policy.every and self._is_due(step)
        self._restorer.begin_if_new()
        handle = self._session.handle
        self._wait_before_plan(step)
        own = handle.auto_is_due(step, self._policy.auto)
        if self._session.world_size == 1:
            return own
        if not self._agreement.saves(step, own, is_unsure=handle.misses_plans()):
            return False
        # If a step comes again, the core offers it only to the ranks that had to skip it.
        is_repeated = self._auto_saved == (handle.attempt, step)
        self._auto_saved = (handle.attempt, step)
        return not is_repeated

    def _is_due(self, step: int) -> bool:
        """Whether `every_minutes` allows to save `step`. All ranks get the same answer."""
        if not self._policy.pause_s:
            return True
        self._restorer.begin_if_new()
        has_paused = time.monotonic() - self._saved_at >= self._policy.pause_s
        own = self._session.handle.is_due(step, has_paused)
        # During an outage the core answers by this rank's clock, and agents do not report that.
        return self._agreement.saves(step, own, is_unsure=True)

    def _has_time(self) -> bool:
        allowed = _BEST_SECONDS + _BEST_SHARE * (time.monotonic() - self._opened_at)
        return self._session.counters()["stall_seconds"] < allowed

    def _wait_before_plan(self, step: int) -> None:
        """A plan depends on the speed of the steps, and a stop waits for all that are queued. So
        the host must not run ahead of its GPU by more than the few seconds between two plans.
        """
        devices = self._session.devices
        if devices.gpus and self._session.handle.plans_at(step):
            devices.wait_for_training()

    def note_step(self, step: int) -> int:
        """Checks `step`, and records that training has reached it."""
        number = self.checked(step)
        if number > self._restorer.newest_step:
            self._restorer.newest_step = number
            self._session.trainable.end_setup()
            self._restorer.after_stop.note_trained()
            self._restorer.gradients.end_step()
            _abort.forget_exit()
            if (handle := self._session.opened) is not None and number < 2**64:
                handle.note_step(number)
            self._session.note_progress()
        return number

    def checked(self, step: int) -> int:
        """`step` as a number. Raises if it is none, or if this rank may not save."""
        try:
            number = operator.index(step)
        except TypeError:
            number = integer("step", step)
        if number < 0:
            raise InvalidError(f"step = {number}: must be 0 or more, the number of completed steps")
        if self._restorer.failed_step is not None:
            with self._session.advisor.applied():
                start_over = _advice.go_back(0)
            raise InvalidError(
                f"the restore of step {self._restorer.failed_step} failed, so this state does not "
                "continue the run, and a save would replace good checkpoints. Call restore again "
                f"with a state that fits, or start over at step 0 with {start_over}"
            )
        return number

    # -- after the decision ------------------------------------------------------------------

    def allow_skip(self) -> None:
        """The next save is only due by the schedule, so an outage may skip it."""
        self._is_asked = True

    def expect_metrics(self) -> None:
        """The script passes its metrics to `step`. Several ranks could not tell which steps are the
        best without waiting for each other, so by default they save all.
        """
        if self._policy.is_default and self._session.world_size > 1 and self._kept.keeps_best:
            self._policy.set_every(1)

    def skip(self, state: Any) -> None:
        """Called in place of a save, for a step that is not due."""
        if not self._has_skipped:
            self._has_skipped = True
            self._restorer.checks.run(Check.skipped, self._restorer.newest_step, state)

    def begin_save(self) -> bool:
        """Returns whether the schedule has asked for this save."""
        self._saved_at, self._agreement.has_declined = time.monotonic(), False
        is_asked, self._is_asked = self._is_asked, False
        return is_asked

    def end_save(self, step: int, metrics: Mapping[str, float]) -> None:
        """Called after each save."""
        self._kept.was_saved(step, metrics)
        if self._restorer.owes_first_step:
            self._restorer.note_first_save()
            self._session.promote(step)

    # -- stopping ----------------------------------------------------------------------------

    def stop_requested(self) -> bool:
        """See `Checkpointer.stop_requested`."""
        self.is_stop_checked = True
        stops = self._ranks_stop()
        self.has_stopped |= stops
        if stops:
            self.is_stopping = True
            _supervisor.report_stop()
        self._restorer.after_stop.note_check(stops, calls_step=self.step_calls > 0)
        return stops

    def stops_soon(self) -> bool:
        """`stop_requested` for a caller that can save any step, and saves this one if it is true.
        Several ranks stop within seconds, whatever `every` is.
        """
        asked = _stop.requested(self.listener)
        if self._is_within_step or (not asked and self._session.world_size == 1):
            return False
        handle = self._session.handle
        step = self._restorer.newest_step
        stops = self._agreement.stops_at_once(step, is_asked=asked)
        asked &= stops is None  # The core's plans then only keep the host near its device.
        if self._policy.auto:
            own = handle.auto_stop_requested(step, asked)
        else:
            if self._session.world_size > 1:
                self._wait_before_plan(step)
            own = handle.stop_requested_soon(step, asked)
        if stops is None:
            stops = self._agreement.stops(step, own, is_unsure=handle.misses_plans())
        if stops:
            self.is_stopping = True
            _supervisor.report_stop()
        return stops

    def _ranks_stop(self) -> bool:
        asked = _stop.requested(self.listener)
        if self._session.world_size == 1:
            newest = self._restorer.saves.newest
            is_saved = newest is not None and newest.step >= self._restorer.newest_step
            asked = self._last_step.ends(asked, is_saved)
        elif self._is_within_step:
            return False
        if self._session.opened is None:
            return asked and self._session.world_size == 1
        handle = self._session.handle
        step = self._restorer.newest_step
        # A script that only calls `save` follows no schedule.
        has_plans = self._policy.auto and (self.step_calls or not self._policy.is_default)
        if has_plans:
            own = handle.auto_stop_requested(step, asked)
        else:
            own = handle.stop_requested(step, self._policy.every, asked)
        if not own and self._session.world_size == 1:
            return False
        is_unsure = handle.misses_plans() if has_plans else handle.may_miss_stop()
        # This caller does not save when it stops, so a stop that was put off waits for a save.
        is_ready = not self._agreement.has_declined
        return self._agreement.stops(step, own, is_unsure=is_unsure, is_ready=is_ready)


def _is_multiple(step: int, before: int, intervals: Iterable[int | None], above: int = 1) -> bool:
    """Whether `step` is new, and a multiple of an interval that is larger than `above`."""
    return step > before and any(n and n > above and step % n == 0 for n in intervals)
