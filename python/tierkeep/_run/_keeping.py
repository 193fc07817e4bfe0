"""`RetentionCheck`: warns where a script's saves leave out a step that it wants to keep.

The core sees to it that such a step stays once it is saved. It does not know `every`, nor the calls
of `step` that save nothing.
"""

from __future__ import annotations

import logging
import math
import shlex
from collections.abc import Mapping
from typing import Any

logger = logging.getLogger("tierkeep")


class RetentionCheck:
    """What the `settings` of one Checkpointer keep, if `step` saves at multiples of `every`."""

    def __init__(self, settings: Mapping[str, Any], every: int) -> None:
        self._settings, self._every = settings, every
        self._leads = settings["rank"] == min(settings["savers"])
        self._metric: str | None = settings["metric"] if settings["keep_best"] else None
        self._metric_was_missing = False
        self._had_metric = False
        # A step that had the metric and was not saved; and whether such a step was told.
        self._unsaved: int | None = None
        self._warned_unsaved = False
        self._multiples: dict[str, int] = {
            name: settings[name]
            for name in ("keep_every", "object_keep_every")
            if (settings.get(name) or 0) > every
        }

    def check_multiples(self) -> None:
        """Warns if `every` leaves out steps that should stay for ever."""
        for name, kept in self._multiples.items():
            if self._leads and kept % self._every:
                logger.warning(
                    "%s=%d keeps only the multiples of %d, because only multiples of %d are "
                    "saved: set it to one of those",
                    name,
                    kept,
                    math.lcm(kept, self._every),
                    self._every,
                )

    def singles_out(self, step: int) -> bool:
        """Whether `step` stays for ever, and other multiples of `every` do not."""
        return any(step % math.lcm(kept, self._every) == 0 for kept in self._multiples.values())

    def is_evaluation(self, metrics: Mapping[str, Any] | None) -> bool:
        """Whether this step has the metric of `keep_best`, and the step before did not."""
        if self._metric is None:
            return False
        had = self._had_metric
        self._had_metric = isinstance(metrics, Mapping) and metrics.get(self._metric) is not None
        return self._had_metric and not had

    def was_saved(self, step: int, metrics: Mapping[str, float]) -> None:
        """Warns once if a save has metrics, but not the one that `keep_best` compares."""
        if step == self._unsaved:
            self._unsaved = None
        if (
            metrics
            and self._metric
            and self._metric not in metrics
            and not self._metric_was_missing
        ):
            self._metric_was_missing = True
            logger.warning(
                "keep_best looks at the metric %r, and this save has only %s: it does not count "
                "among the best",
                self._metric,
                ", ".join(map(repr, metrics)),
            )

    def was_not_saved(self, step: int, metrics: Mapping[str, Any] | None) -> None:
        """Warns once of an evaluation between two saves. A metric that each step has is none."""
        if self._metric is None or self._warned_unsaved:
            return
        if isinstance(metrics, Mapping) and metrics.get(self._metric) is not None:
            self._unsaved = step
        elif self._unsaved is not None and self._leads:
            self._warned_unsaved = True
            logger.warning(
                "step %d has the metric %r, but no save was due, so keep_best cannot keep it: "
                "after an evaluation, call save(step, state, metrics=...) on every rank",
                self._unsaved,
                self._metric,
            )

    def gc_flags(self) -> str:
        """The flags with which `tierkeep gc` keeps the newest step and those that should stay."""
        words = ["--keep-last", "1"]
        for name in ("keep_every", "keep_best", "metric", "mode"):
            if self._settings.get(name):
                words += [f"--{name.replace('_', '-')}", str(self._settings[name])]
        return shlex.join(words)
