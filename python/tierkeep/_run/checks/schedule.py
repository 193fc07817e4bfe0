"""Warns of steps that go back or stay unsaved."""

from __future__ import annotations

import logging

from tierkeep._base import _advice
from tierkeep._run.checks.base import Check, End

logger = logging.getLogger("tierkeep")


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
        elif not (policy.auto or end.step_calls):
            why, advice = "no save was due", "end the training at a step that `every` divides"
        else:
            why = "no save was due at the last step"
        if session.advisor.way_in is _advice.WayIn.ATTACHED:
            advice = "stop the job with one Ctrl-C or SIGTERM"
        logger.warning(
            "training reached step %d, but the next start begins at step %d, because %s. To keep "
            "the last step, %s",
            *(end.step, saved, why, advice),
        )
