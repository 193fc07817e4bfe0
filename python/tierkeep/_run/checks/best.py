"""Warns if `keep_best` cannot work."""

from __future__ import annotations

import logging

from tierkeep._run.checks.base import Check, End, Saved

logger = logging.getLogger("tierkeep")


class BestMetric(Check):
    """Follows the saves that have the metric."""

    _first_ranked: int | None = None
    _last_ranked: int | None = None
    _warned_missed = _warned_other = False

    def opened(self) -> None:
        self._is_named = self.facts.kept.metric is not None  # A restore may inherit one later.

    def stepped(self, step: int, before: int) -> None:
        self._warn_of_missed()

    def saved(self, save: Saved) -> None:
        """Warns once if a save has metrics, but not the one that `keep_best` compares."""
        metric = self.facts.kept.metric
        if metric in save.metrics:
            self._warn_of_lost_evaluation(save)
            self._last_ranked = save.step
        elif save.metrics and metric and save.step != self._last_ranked and not self._warned_other:
            self._warned_other = True
            logger.warning(
                "keep_best looks at the metric %r, and this save has only %s: it does not count "
                "among the best",
                metric,
                ", ".join(map(repr, save.metrics)),
            )

    def ended(self, end: End) -> None:
        """Warns if `keep_best` has missed a step, or had nothing to compare."""
        facts, saves = self.facts, self.facts.saves
        if end.is_dropped or saves.newest is None or saves.newest.step <= saves.resumed_step:
            return
        self._warn_of_missed()
        is_explained = self._last_ranked is not None or self._warned_missed or self._warned_other
        # A resumed job may have no evaluation left.
        is_expected = self._is_named and facts.expects_metric and not saves.resumed_step
        if is_expected and not is_explained and facts.kept.metric and facts.session.is_first:
            logger.warning(
                "keep_best has had no effect in this start, because no save had the metric %r: "
                "check its name, and that the job saves the steps that it evaluates",
                facts.kept.metric,
            )

    def _warn_of_lost_evaluation(self, save: Saved) -> None:
        """The second metric of a start shows whether the resumed step should have had one."""
        facts, first, resumed = self.facts, self._first_ranked, self.facts.saves.resumed_step
        if first is None:
            self._first_ranked = save.step
        elif save.is_repeated and save.step > first == self._last_ranked and facts.session.is_first:
            was_due = 0 < resumed == first - (save.step - first)
            if was_due and facts.kept.metric not in facts.saves.resumed_metrics:
                logger.warning(
                    "keep_best could not rank step %d, because the last start ended between its "
                    "save and its metric: evaluate first, then save the step with its metrics",
                    resumed,
                )

    def _warn_of_missed(self) -> None:
        kept = self.facts.kept
        if kept.missed is not None and self.facts.session.is_first and not self._warned_missed:
            self._warned_missed = True
            logger.warning(
                "step %d has the metric %r, but no save was due, so keep_best cannot keep it: "
                "after an evaluation, call save(step, state, metrics=...) on every rank",
                *(kept.missed, kept.metric),
            )
