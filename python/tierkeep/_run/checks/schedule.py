"""Warns of steps that go back or stay unsaved, and of the cost of the default schedule."""

from __future__ import annotations

import logging
import time

from tierkeep._base import _advice, _status
from tierkeep._run.checks.base import Check, End, Saved

logger = logging.getLogger("tierkeep")

_SHARE_MAX = 0.05
#: A smaller loss is not worth a line, whatever its share is.
_SECONDS_MIN = 3.0
#: The first saves allocate the slots, and say nothing about the later ones.
_FIRST_SAVES = 3
#: Reading the stall has a cost, and one slow save is no habit.
_SAVES_A_LOOK = 10


class Steps(Check):
    """Follows the numbers of the steps."""

    _went_back = False

    def stepped(self, step: int, before: int) -> None:
        if step < before and not self._went_back:
            self._went_back = True
            logger.warning(
                "step() was called with step %d after step %d, but steps must increase: "
                "count steps over all epochs and starts, as in epoch * len(loader) + batch",
                *(step, before),
            )

    def ended(self, end: End) -> None:
        """Warns, on one rank, if training has got further than the newest checkpoint."""
        session, policy, advice = self.facts.session, self.facts.policy, self.facts.last_step_advice
        newest, saved = self.facts.saves.newest, self.facts.saves.saved_step()
        if end.step <= saved or not session.is_first or advice is None:
            return
        if newest is not None and newest.step == end.step and newest.progress().skipped:
            why = f"the last save was skipped ({newest.progress().skipped})"
            if session.world_size > 1 or not end.step_calls:
                advice = 'use busy="wait", or save it with a tag'
        elif end.attempted_step == end.step:
            return  # The save has failed, and its error was reported.
        elif policy.auto:
            why = 'every="auto" does not know which step is the last'
        elif not end.step_calls:
            why, advice = "no save was due", "end the training at a step that `every` divides"
        elif newest is None:
            why = f"step() was called {end.step_calls} times and saved nothing"
            why += f": every={policy.every}"
        else:
            why = "no save was due at the last step"
        if session.advisor.way_in is _advice.WayIn.ATTACHED:
            advice = "stop the job with one Ctrl-C or SIGTERM"
        logger.warning(
            "training reached step %d, but the next start begins at step %d, because %s. To keep "
            "the last step, %s",
            *(end.step, saved, why, advice),
        )


class DefaultCost(Check):
    """Reports once if a job loses much time to the default schedule, which saves every step."""

    _saves = 0
    #: The time and the sum of the stalls after the first saves.
    _first: tuple[float, float] | None = None
    _has_reported = False

    def saved(self, save: Saved) -> None:
        session = self.facts.session
        if not (save.is_scheduled and self.facts.policy.is_default and session.is_first):
            return
        self._saves += 1
        if self._has_reported or self._saves % _SAVES_A_LOOK != _FIRST_SAVES:
            return
        now, stall_seconds = time.monotonic(), session.counters()["stall_seconds"]
        if self._first is None:
            self._first = (now, stall_seconds)
            return
        elapsed = now - self._first[0]
        lost = stall_seconds - self._first[1]
        if lost >= _SECONDS_MIN and lost > _SHARE_MAX * elapsed:
            self._has_reported = True
            _status.report(
                f"this job spends {100 * lost / elapsed:.0f} % of its time in saves, because it "
                'saves after every step by default. Pass every="auto", or a number of steps, or '
                "set TIERKEEP_EVERY"
            )
