"""The validations of a `fit`: their metrics for `keep_best`, and `ModelCheckpoint`'s files."""

from __future__ import annotations

import contextlib
import logging
import operator
import os
import pickletools
import zipfile
import zlib
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._job.best_model import BestModels
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.job import Job
from tierkeep._run._load import read
from tierkeep._state.torch._wrappers import as_in_torch
from tierkeep.errors import CheckpointNotFoundError, TierkeepError
from tierkeep.lightning import _compat, _host
from tierkeep.lightning._hyperparameters import with_configs, with_omitted
from tierkeep.lightning._state import writers_of
from tierkeep.lightning._steps import step_of

logger = logging.getLogger("tierkeep")

#: In place of the step of a file.
_TRUNCATED = -1


def ranking_of(trainer: Any) -> tuple[str | None, str]:
    """The default `metric` and `mode`. The run keeps the steps of files only if it has a metric,
    even one that no save has.
    """
    if monitors := _monitors_of(trainer):
        return monitors[0].monitor, monitors[0].mode
    return "ModelCheckpoint" if _followed(trainer) else None, "min"


def _monitors_of(trainer: Any) -> list[Any]:
    """Each `ModelCheckpoint` that keeps a best model."""
    return [one for one in writers_of(trainer) if one.monitor and one.save_top_k]


def _followed(trainer: Any) -> list[Any]:
    """Each `ModelCheckpoint` whose files may be older than the last step when training ends."""
    in_epochs = trainer.val_check_interval == trainer.check_val_every_n_epoch == 1
    return [
        one
        for one in writers_of(trainer)
        if one.monitor
        or one.every_n_epochs != 1
        or _compat.saves_only_after_validation(one)
        or not in_epochs
    ]


def write(writer: Any, save: Callable[[Any, str], None], trainer: Any, filepath: str) -> None:
    """Notes the step of `best_model_path`, because `last.ckpt` may be written at further steps."""
    save(trainer, filepath)
    if filepath == writer.best_model_path:
        writer.tierkeep_step = trainer.global_step


def _newest_files(writer: Any) -> Iterator[tuple[str, str, int]]:
    """A name, the path and the step of the newest file without a metric, and of `last.ckpt`."""
    unranked = 0 if writer.monitor else getattr(writer, "tierkeep_step", 0)
    last = getattr(writer, _compat.LAST_STEP)
    for path, step in ((writer.best_model_path, unranked), (writer.last_model_path, last)):
        if path and step:
            yield f"{zlib.crc32(os.fsencode(path)):x}/{step}", path, step


def _files_of(monitors: list[Any]) -> dict[str, str]:
    """The path of each best model, by a name. A path alone may be used for several models."""
    return {
        f"{index}/{os.path.basename(path)}/{float(score):.9g}": path
        for index, monitor in enumerate(monitors)
        for path, score in monitor.best_k_models.items()
        if monitor.save_top_k > 0 or path == monitor.best_model_path
    }


class Validations:
    """Saves the weights that were validated, with the metric of `keep_best`.

    Args:
        ckpt: has restored the state of `trainer`, if there is one.
    """

    def __init__(self, trainer: Any, ckpt: Checkpointer, job: Job) -> None:
        self._job, self._metric = job, ckpt.settings["metric"]
        self._monitors, self._followed = _monitors_of(trainer), _followed(trainer)
        #: Whether `keep_best` is that of the first `ModelCheckpoint`, and not the user's.
        self._follows_monitor = ckpt.settings["is_best_default"]
        self._scores = [monitor.current_score for monitor in self._monitors]
        self._best_files = _files_of(self._monitors)
        self._files: dict[str, str] = {}
        self._take_files()
        self._best = BestModels(ckpt, bool(self._files) and trainer.is_global_zero)
        self._has_warned = False
        #: Whether a validation has ended since the last `save`.
        self.has_run = False
        self.saved_step, self._resumed_step = step_of(trainer), trainer.global_step

    def save(self, trainer: Any, state: dict[str, Any], is_due: bool, may_skip: bool) -> None:
        """Saves the current step if it is due, or may be among the best. All ranks agree on it."""
        metrics, before = self._take_metrics(trainer), self._files
        may_be_best = self._take_files() or metrics is not None
        if is_due or may_be_best:
            self._job.will_save(may_skip=may_skip and not may_be_best)
            current = self._files.keys() - before.keys()
            self._best.save(step_of(trainer), state, metrics, self._files, current)
            self.saved_step = step_of(trainer)

    def _take_files(self) -> bool:
        """Whether a file was written since the last call. Only then it reads a tensor."""
        before, self._scores = self._scores, [one.current_score for one in self._monitors]
        if has_new_score := any(map(operator.is_not, before, self._scores)):
            self._best_files = _files_of(self._monitors)
        known, self._files = self._files, dict(self._best_files)
        for writer in self._followed:
            self._files |= {name: path for name, path, _ in _newest_files(writer)}
        return has_new_score or self._files != known

    def will_change_weights(self) -> bool:
        """The next save must contain the new files themselves. Returns whether there are any."""
        scores = self._scores
        has_new, self._scores = self._take_files(), scores
        return has_new

    def _take_metrics(self, trainer: Any) -> dict[str, Any] | None:
        has_run, self.has_run = self.has_run, False
        if self._metric and self._follows_monitor and self._monitors:
            score = self._monitors[0].current_score
            return None if score is self._scores[0] else {self._metric: score}
        if self._follows_monitor or not (self._metric and has_run):
            return None
        values = trainer.callback_metrics
        if self._metric in values:
            return {self._metric: values[self._metric]}
        # The warning about the missing metric lists these.
        return {name: one for name, one in values.items() if getattr(one, "ndim", 1) == 0}

    def drop(self, trainer: Any) -> None:
        """In place of `save` while gradients accumulate, where no checkpoint can be saved."""
        is_lost = self._take_metrics(trainer) is not None and not self._follows_monitor
        self._take_files()
        if is_lost and trainer.is_global_zero and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "keep_best skips validations between two steps of the optimizer: make "
                "val_check_interval a multiple of accumulate_grad_batches"
            )

    def put_best_back(self, trainer: Any) -> None:
        """Called at a resume."""
        for name, path in self._best_files.items():
            self._put_back(trainer, name, path, self._best.steps.get(name))

    def put_newest_back(self, trainer: Any) -> None:
        """Called at the end of a resumed job, for the files that it has not written itself."""
        for writer in writers_of(trainer):
            for name, path, step in _newest_files(writer):
                # A job that ends within an epoch may write a file after its last save.
                if step <= self._resumed_step and _step_in(path) != trainer.global_step:
                    kept = step if _has_same_steps(trainer) else self._best.steps.get(name)
                    self._put_back(trainer, name, path, kept)

    def _put_back(self, trainer: Any, name: str, path: str, step: int | None) -> None:
        """Writes a file again, if it is gone or has another step. A node that the job has used
        before may have an older file of that name.
        """
        if not trainer.is_global_zero:
            return
        exists = _host.get_filesystem(path).exists(path)
        is_comparable = step is not None and _has_same_steps(trainer)
        if exists and (not is_comparable or _step_in(path) in (None, step)):
            return
        try:
            if step is None:
                raise CheckpointNotFoundError("the run has not kept that step")
            if not self._best.put_files_back(name, path):
                checkpoint = _checkpoint(trainer, self._job, step)
                if exists:  # It may be another job's.
                    _host.get_filesystem(path).mv(path, f"{path}.replaced")
                _host.TorchCheckpointIO().save_checkpoint(checkpoint, path)
        except (TierkeepError, OSError) as error:  # The script may not need it.
            logger.warning("%s, a file of ModelCheckpoint, cannot be put back: %s", path, error)


def _has_same_steps(trainer: Any) -> bool:
    """Whether a file of Lightning has the same step as the checkpoint of its state."""
    return bool(step_of(trainer) == trainer.global_step)


def _step_in(path: str) -> int | None:
    """The `global_step` of a file, read without running its pickle. None for other formats."""
    unreadable = contextlib.suppress(OSError, ValueError, StopIteration, zipfile.BadZipFile)
    with unreadable, _host.get_filesystem(path).open(path) as file:
        if file.read(2) in (b"", b"PK") and not zipfile.is_zipfile(file):
            return _TRUNCATED
        with zipfile.ZipFile(file) as parts:
            name = next(name for name in parts.namelist() if name.endswith("/data.pkl"))
            codes = pickletools.genops(parts.read(name))
        next(value for _, value, _ in codes if value == "global_step")
        return next(value for code, value, _ in codes if code.name.startswith("BININT"))
    return None


def _checkpoint(trainer: Any, job: Job, step: int) -> dict[str, Any]:
    """Only that of the current step has the optimizers, unless they are sharded."""
    live, allowed = trainer.lightning_module.state_dict(), frozenset(job.facts.allow_pickle)
    rank = None if any(hasattr(value, "device_mesh") for value in live.values()) else 0
    parts = ["model/*", "lightning/*"]
    tree = read(job.reader(), (step, None), rank, parts, allowed, None, [])
    # With `trainable_only=True`, the frozen tensors are the live ones.
    names, saved = as_in_torch(live), tree["model"]
    live.update({names.get(plain, key): saved[key] for plain, key in as_in_torch(saved).items()})
    if step == step_of(trainer) and rank == 0:
        tree["lightning"]["optimizer_states"] = [one.state_dict() for one in trainer.optimizers]
    return {"state_dict": live, **with_omitted(with_configs(tree["lightning"]), trainer)}
