"""`BestSteps`: decides which steps `keep_best` needs saved, and warns if it cannot work.

The core ranks the steps that are saved. This module sees the others too. It knows only the values
of this start, so it may ask for a save that the core then does not keep.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._checks import numbers
from tierkeep._run._saves import Saves

logger = logging.getLogger("tierkeep")


class BestSteps:
    """The values of the metric that one Checkpointer with these `settings` has seen."""

    def __init__(self, settings: Mapping[str, Any], saves: Saves) -> None:
        self._saves = saves
        self.follow(settings)
        self._leads = settings["rank"] == min(settings["savers"])
        # The `_loss` of the best saved steps, best first.
        self._best: list[float] = []
        self._last_value: Any = None
        self._was_new = False
        self._ranked_step: int | None = None
        self._first_ranked: int | None = None
        # A step that should have been saved. The script may still do that itself.
        self._unsaved: int | None = None
        self._warned_unsaved = self._warned_missing = False
        #: Whether the user has named a metric that no save has had, and no warning has named.
        self.may_be_misspelt = self._metric is not None and self._leads

    def follow(self, settings: Mapping[str, Any]) -> None:
        """Ranks by these `settings`, which a start may have inherited from its run."""
        self._metric: str | None = settings["metric"]
        self._count: int = settings["keep_best"] or 0
        self._sign = -1 if settings["mode"] == "max" else 1

    def is_evaluation(self, step: int, metrics: Mapping[str, Any] | None) -> bool:
        """Whether this step has a new value, and the step before had none. Call it at each step.
        It reads no tensor, which would wait for the device.
        """
        self._warn_of_unsaved()
        value, last, was_new = self._value(metrics), self._last_value, self._was_new
        is_same = value is last or (isinstance(value, int | float) and value == last)
        self._last_value, self._was_new = value, value is not None and not is_same
        return self._was_new and not was_new and step > 1

    def is_among_best(self, metrics: Mapping[str, Any] | None) -> bool:
        """Whether a save with `metrics` would displace one of the best so far."""
        loss = self._loss(metrics)
        worst = self._best[-1] if 0 < self._count == len(self._best) else math.inf
        return loss < worst and loss not in self._best

    def was_saved(self, step: int, metrics: Mapping[str, float]) -> None:
        """Warns once if a save has metrics, but not the one that `keep_best` compares."""
        if self._metric in metrics:
            self._warn_of_lost_evaluation(step)
            self.may_be_misspelt, self._ranked_step = False, step
            self._unsaved = None if step == self._unsaved else self._unsaved
            if self.is_among_best(metrics):
                self._best = sorted([*self._best, self._loss(metrics)])[: self._count]
        elif metrics and self._metric and step != self._ranked_step and not self._warned_missing:
            self._warned_missing, self.may_be_misspelt = True, False
            logger.warning(
                "keep_best looks at the metric %r, and this save has only %s: it does not count "
                "among the best",
                self._metric,
                ", ".join(map(repr, metrics)),
            )

    def was_not_saved(self, step: int) -> None:
        """Notes a step that is among the best, and that `step` could not save."""
        self._unsaved = step

    def was_closed(self) -> None:
        """Warns if `keep_best` has missed a step, or had nothing to compare."""
        self._warn_of_unsaved()
        # A resumed job may have no evaluation left.
        if self.may_be_misspelt and self._metric and not self._saves.resumed_step:
            logger.warning(
                "keep_best has had no effect in this start, because no save had the metric %r: "
                "check its name, and that the job saves the steps that it evaluates",
                self._metric,
            )

    def _warn_of_lost_evaluation(self, step: int) -> None:
        """The second metric of a start shows whether the resumed step should have had one."""
        saves, first = self._saves, self._first_ranked
        if first is None:
            self._first_ranked = step
        elif step > first == self._ranked_step and self._metric not in saves.resumed_metrics:
            is_late = saves.newest is not None and saves.newest.step == step
            if is_late and self._leads and 0 < saves.resumed_step == first - (step - first):
                logger.warning(
                    "keep_best could not rank step %d, because the last start ended between its "
                    "save and its metric: evaluate first, then save the step with its metrics",
                    saves.resumed_step,
                )

    def _warn_of_unsaved(self) -> None:
        if self._unsaved is not None and self._leads and not self._warned_unsaved:
            self._warned_unsaved, self.may_be_misspelt = True, False
            logger.warning(
                "step %d has the metric %r, but no save was due, so keep_best cannot keep it: "
                "after an evaluation, call save(step, state, metrics=...) on every rank",
                self._unsaved,
                self._metric,
            )

    def _value(self, metrics: Mapping[str, Any] | None) -> Any:
        return metrics.get(self._metric) if self._metric and isinstance(metrics, Mapping) else None

    def _loss(self, metrics: Mapping[str, Any] | None) -> float:
        """Smaller is better. NaN if there is no finite value."""
        name = self._metric or ""
        value = numbers({name: self._value(metrics)}).get(name, math.nan)
        return self._sign * value if math.isfinite(value) else math.nan
