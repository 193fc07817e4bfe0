"""Decides whether a job that has stopped before its limit is finished.

Trainers have one flag for two things: an early stop, and a pause until the next allocation. They
forget it, and train on at the next start. So the last checkpoint records which one it was.

# Invariants

- Only the framework's early stopping, or a callback that has set `tierkeep_finished`, finishes a
  job before its limit. Any other stop is a pause.
- A job stays finished while it has the same limits, and the callback that finished it.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Sequence
from typing import Any

from tierkeep._base import _status

logger = logging.getLogger("tierkeep")

ATTRIBUTE = "tierkeep_finished"

#: The record of a stop that does not finish the job.
PAUSED = "paused"

#: The arguments of the early stopping of transformers, and of Lightning.
_SETTINGS = (
    *("early_stopping_patience", "early_stopping_threshold"),
    *("patience", "min_delta", "stopping_threshold", "divergence_threshold"),
)


class StopRules:
    """The rules for one call of `train` or `fit`.

    Args:
        early_stopping: the framework's class for that.
        limits: the numbers of steps and epochs.
        callbacks: all that may stop the job.
    """

    def __init__(
        self,
        early_stopping: type,
        limits: Sequence[float | None] = (),
        callbacks: Iterable[object] = (),
    ) -> None:
        self._early_stopping = early_stopping
        self._limits = list(limits)
        self._callbacks = list(callbacks)
        self._always_final = [type(one) for one in self._callbacks if _is_final(one)]
        #: The early stopping that has ended this start, or whatever has finished an earlier one.
        self.finisher: object | None = None

    def record(self, callbacks: Iterable[object], is_signalled: bool) -> str | None:
        """What the checkpoint of a job that stops now stores. None if only a signal stops it."""
        if self.finisher is not None:
            return self._finished_by(self.finisher)
        for callback in filter(_is_final, callbacks):
            # If the attribute was set from the start, it does not show who stops the job.
            if not (is_signalled and type(callback) in self._always_final):
                return self._finished_by(callback)
        return None if is_signalled else PAUSED

    def resume(self, record: str | None, exhausted: Iterable[object]) -> None:
        """Sets `finisher` from the `record` of a checkpoint. `exhausted` is each early stopping
        whose saved state shows that it has stopped the job.
        """
        if record is None or record == PAUSED:
            return
        if _is_guessed(record):
            found = [one for one in exhausted if self._is_in_guessed(record, one)]
        else:
            found = [one for one in self._callbacks if self._finished_by(one) == record]
        self.finisher = found[0] if found else None

    def log_resume(self, record: str | None, step: int) -> None:
        """Explains what a start with steps left does about the stop in `record`."""
        was_paused = record is not None and (record == PAUSED or _is_guessed(record))
        if self.finisher is not None:
            _status.report(
                f"this run has stopped early at step {step}, so it does not train again. To "
                "continue it, raise the steps, the epochs or the patience, or remove "
                f"{type(self.finisher).__name__}"
            )
        elif was_paused and not any(hasattr(one, ATTRIBUTE) for one in self._callbacks):
            logger.warning(
                "a callback stopped this run at step %d, and training now continues. A callback "
                "that ends the run for good must set self.%s = True when it stops. Set it to False "
                "to hide this message",
                *(step, ATTRIBUTE),
            )

    def _finished_by(self, callback: object) -> str:
        name = type(callback).__name__
        record = {"limits": self._limits, "by": name, "settings": self._settings(callback)}
        return json.dumps(record, default=float)

    def _settings(self, callback: object) -> dict[str, Any]:
        if not isinstance(callback, self._early_stopping):
            return {}
        values = {name: getattr(callback, name, None) for name in _SETTINGS}
        return {name: value for name, value in values.items() if value is not None}

    def _is_in_guessed(self, record: str, callback: object) -> bool:
        limits, stoppers = json.loads(record)
        for name, numbers in stoppers:
            saved = {key: value for key, value in numbers if key in _SETTINGS}
            has_same_settings = saved.items() <= self._settings(callback).items()
            if name == type(callback).__name__ and has_same_settings:
                return bool(limits == self._limits)
        return False


def log_no_step_left(step: int) -> None:
    """Explains why a start that has restored its last step does not train."""
    _status.report(
        "no step is left to train: the run has reached this job's limit, so the model is the "
        f"restored one of step {step}. To continue the run, raise the limit. To train another "
        "model, use another path"
    )


def _is_final(callback: object) -> bool:
    return bool(getattr(callback, ATTRIBUTE, False))


def _is_guessed(record: str) -> bool:
    """An earlier release stored a list, also for many pauses: the limits, and the name and the
    numeric attributes of each callback that might stop the job.
    """
    return record.startswith("[")
