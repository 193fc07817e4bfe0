"""`KeptSteps`: the steps that need a save whatever `every` is, because retention keeps them.

The core ranks the steps that are saved. This module sees the others too. It knows only the values
of this start, so it may ask for a save that the core then does not keep.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._checks import numbers
from tierkeep._run._policy import KEPT


class KeptSteps:
    """Follows `keep_every`, and the values of the metric of `keep_best`."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.follow(settings)
        # The `_loss` of the best saved steps, best first.
        self._best: list[float] = []
        self._last_value: Any = None
        self._was_new = False
        #: A step among the best that `step` could not save. The script may still do that itself.
        self.missed: int | None = None

    def follow(self, settings: Mapping[str, Any]) -> None:
        """Takes over the retention settings, which a start may have inherited from its run."""
        self.metric: str | None = settings["metric"]
        self._count: int = settings["keep_best"] or 0
        self._sign = -1 if settings["mode"] == "max" else 1
        #: The multiples of these numbers stay for ever.
        self.intervals = [n for n in map(settings.get, KEPT) if n]

    @property
    def keeps_best(self) -> bool:
        return self._count > 0

    def is_evaluation(self, step: int, metrics: Mapping[str, Any] | None) -> bool:
        """Whether this step has a new value, and the step before had none. Call it at each step.
        It reads no tensor, which would wait for the device.
        """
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
        if self.metric in metrics:
            self.missed = None if step == self.missed else self.missed
            if self.is_among_best(metrics):
                self._best = sorted([*self._best, self._loss(metrics)])[: self._count]

    def _value(self, metrics: Mapping[str, Any] | None) -> Any:
        return metrics.get(self.metric) if self.metric and isinstance(metrics, Mapping) else None

    def _loss(self, metrics: Mapping[str, Any] | None) -> float:
        """Smaller is better. NaN if there is no finite value."""
        name = self.metric or ""
        value = numbers({name: self._value(metrics)}).get(name, math.nan)
        return self._sign * value if math.isfinite(value) else math.nan
