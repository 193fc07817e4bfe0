"""The validations of a `fit`: their metrics for `keep_best`, and the best model's file."""

from __future__ import annotations

import contextlib
import logging
import math
import pickletools
import zipfile
from typing import Any

from tierkeep._checkpointer import Checkpointer, driver
from tierkeep._load import read
from tierkeep._torch._wrappers import as_in_torch
from tierkeep.errors import TierkeepError
from tierkeep.lightning import _host
from tierkeep.lightning._state import with_configs

logger = logging.getLogger("tierkeep")


def monitors_of(trainer: Any) -> list[Any]:
    """Each `ModelCheckpoint` that keeps a best model."""
    monitors = (one for one in trainer.checkpoint_callbacks if getattr(one, "monitor", None))
    return [one for one in monitors if getattr(one, "save_top_k", 0)]


class Validations:
    """Gives each value of `metric` to the save of the weights that it was measured on.

    Args:
        metric: that of `keep_best`, if it is set.
        monitor: the `ModelCheckpoint` to follow, unless the user has set `keep_best`.
    """

    def __init__(self, metric: str | None = None, monitor: Any = None) -> None:
        self._metric, self._monitor = metric, monitor
        self._score = monitor and monitor.current_score
        self._has_warned = False
        #: Whether a validation has ended since `take`.
        self.has_run = False

    def take(self, trainer: Any) -> dict[str, Any] | None:
        """The metrics that are new since the last call. Unless they are None, which all ranks
        agree on, the step must be saved.
        """
        has_run, self.has_run = self.has_run, False
        if self._metric and self._monitor is not None:
            before, self._score = self._score, self._monitor.current_score
            return None if self._score is before else {self._metric: self._score}
        if not (self._metric and has_run):
            return None
        values = trainer.callback_metrics
        if self._metric in values:
            return {self._metric: values[self._metric]}
        # The warning about the missing metric lists these.
        return {name: one for name, one in values.items() if getattr(one, "ndim", 1) == 0}

    def drop(self, trainer: Any) -> None:
        """In place of `take` while gradients accumulate, where no checkpoint can be saved."""
        is_lost = self.take(trainer) is not None and self._monitor is None
        if is_lost and trainer.is_global_zero and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "keep_best skips validations between two steps of the optimizer: make "
                "val_check_interval a multiple of accumulate_grad_batches"
            )


def put_file_back(trainer: Any, monitor: Any, ckpt: Checkpointer) -> None:
    """Writes `best_model_path` again, without the optimizers, if it is gone or has another step.
    A node that the job has used before may have an older file of that name.
    """
    path = monitor.best_model_score is not None and monitor.best_model_path
    if not path or not trainer.is_global_zero:
        return
    exists, score = _host.get_filesystem(path).exists(path), float(monitor.best_model_score)
    why = "the run has not kept that step"
    try:
        steps = (info for info in ckpt.steps() if info.complete and info.in_lineage)
        if best := [info.step for info in steps if info.metrics.get(monitor.monitor) == score]:
            if not exists or _step_in(path) not in (None, *best):
                checkpoint = _checkpoint(trainer.lightning_module, ckpt, best[0])
                _host.TorchCheckpointIO().save_checkpoint(checkpoint, path)
            return
    except (TierkeepError, OSError) as error:  # Training may still find a better model.
        why = str(error)
    if not exists and math.isfinite(score):  # Else any later model replaces it.
        logger.warning("%s, the best model so far, is gone and cannot be put back: %s", path, why)


def _step_in(path: str) -> int | None:
    """The `global_step` of a file, read without running its pickle. None for other formats."""
    unreadable = contextlib.suppress(OSError, ValueError, StopIteration, zipfile.BadZipFile)
    with unreadable, _host.get_filesystem(path).open(path) as file, zipfile.ZipFile(file) as parts:
        name = next(name for name in parts.namelist() if name.endswith("/data.pkl"))
        codes = pickletools.genops(parts.read(name))
        next(value for _, value, _ in codes if value == "global_step")
        return next(value for code, value, _ in codes if code.name.startswith("BININT"))
    return None


def _checkpoint(module: Any, ckpt: Checkpointer, step: int) -> dict[str, Any]:
    live, run = module.state_dict(), driver(ckpt)
    rank = None if any(hasattr(value, "device_mesh") for value in live.values()) else 0
    parts = ["model/*", "lightning/*"]
    tree = read(run.reader(), (step, None), rank, parts, frozenset(run.allow_pickle), None, [])
    # With `trainable_only=True`, the frozen tensors are the live ones.
    names, saved = as_in_torch(live), tree["model"]
    live.update({names.get(plain, key): saved[key] for plain, key in as_in_torch(saved).items()})
    return {"state_dict": live, **with_configs(tree["lightning"])}
