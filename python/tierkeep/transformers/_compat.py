"""The private names of the Trainer that tierkeep uses, and the differences between its releases."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base.settings._versions import require_names
from tierkeep._job.patches import wrapped

# Methods of the Trainer that the callback replaces, or that it looks for in subclasses.
LOOP = "_inner_training_loop"
LOG_AND_EVALUATE = "_maybe_log_save_evaluate"
SAVE = "_save_checkpoint"
LOAD_MODEL = "_load_from_checkpoint"
LOAD_BEST = "_load_best_model"
AFTER_LOAD = "_issue_warnings_after_load"
LOAD_OPTIMIZER = "_load_optimizer_and_scheduler"
MODEL_WRITERS = ("save_model", "_save")
_PARTS = ("optimizer_and_scheduler", "scaler", "rng_state")
#: The methods that write and read each part of a checkpoint.
PART_WRITERS = {part: f"_save_{part}" for part in _PARTS}
PART_READERS = {part: f"_load_{part}" for part in _PARTS}
#: Beside `train`, the methods that get the folder's path at a resume.
READERS = (
    *(LOOP, "_init_training_state", "_prepare_for_training", LOAD_MODEL),
    *PART_READERS.values(),
)


def check_trainer(trainer: Any) -> None:
    """Raises if the Trainer lacks a name that the callback replaces."""
    loop = (LOOP, LOG_AND_EVALUATE, "set_initial_training_values", "current_flos")
    files = (SAVE, LOAD_MODEL, LOAD_BEST, "_save_optimizer_and_scheduler", LOAD_OPTIMIZER)
    require_names("transformers", trainer, *loop, *files, AFTER_LOAD)
    module = sys.modules["transformers.trainer"]
    if trainer.is_deepspeed_enabled:
        require_names("transformers", module, "deepspeed_load_checkpoint")
    if trainer.is_fsdp_enabled:
        require_names("transformers", module, "load_fsdp_model")


def save_model(trainer: Any, folder: str) -> None:
    """Writes the model as for a checkpoint, so that it is not pushed to the Hub."""
    trainer.save_model(folder, _internal_call=True)


def save_optimizer(trainer: Any, folder: str) -> None:
    """Under FSDP, this also writes the shards of the model."""
    trainer._save_optimizer_and_scheduler(folder)


def unlogged_sums(trainer: Any, loss: RunningLoss) -> dict[str, Any]:
    """The sums since the Trainer has last logged. It keeps them in none of its files."""
    names = ("_globalstep_last_logged", "current_flos")
    sums = {name: getattr(trainer, name) for name in names if hasattr(trainer, name)}
    if (tensor := loss.get()) is not None:
        sums["_tr_loss"] = tensor
    return sums


def put_sums_back(trainer: Any, sums: dict[str, Any], loss: RunningLoss) -> None:
    """`sums` is a result of `unlogged_sums`, or empty."""
    trainer.current_flos = sums.get("current_flos", trainer.current_flos)
    if "_tr_loss" in sums:
        loss.restore(sums["_tr_loss"])
        trainer._globalstep_last_logged = sums["_globalstep_last_logged"]


class RunningLoss:
    """The sum of the losses since the last log. Create it when training begins.

    In older releases it is a local variable of the training loop. The loop adds each result of
    `training_step` to it, and passes it to `_maybe_log_save_evaluate` after each step.
    """

    def __init__(self, trainer: Any, undo: contextlib.ExitStack) -> None:
        require_names("transformers", trainer, "_globalstep_last_logged", "_total_loss_scalar")
        self._trainer = trainer
        self._is_local = not hasattr(trainer, "_tr_loss")
        self._seen: Any = None
        #: A restored sum that the loop does not have yet.
        self._pending: Any = None
        if self._is_local:
            undo.enter_context(wrapped(trainer, "training_step", self._around_step))
            undo.enter_context(wrapped(trainer, LOG_AND_EVALUATE, self._around_log))

    def get(self) -> Any:
        """The tensor, or None before the first step."""
        return self._seen if self._is_local else self._trainer._tr_loss

    def restore(self, saved: Any) -> None:
        """Called before the first step."""
        self._pending = saved
        if not self._is_local:
            self._add_pending(self._trainer._tr_loss)

    def _add_pending(self, loss: Any) -> None:
        if self._pending is not None:
            loss.data = loss.data + self._pending.to(loss.device)
            # The `train_loss` at the end is the mean over the steps of this call of `train` only.
            self._trainer._total_loss_scalar = -self._pending.item()
            self._pending = None

    def _around_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = step(*args, **kwargs)
        if self._pending is not None:  # Adding it first gives the same rounding.
            loss = loss.detach()
            self._add_pending(loss)
        return loss

    def _around_log(self, log: Callable[..., Any], tr_loss: Any, *args: Any, **kwargs: Any) -> Any:
        self._add_pending(tr_loss)
        self._seen = tr_loss
        return log(tr_loss, *args, **kwargs)


@contextlib.contextmanager
def planning_resume(
    trainer: Any,
    is_finished: Callable[[str, int], bool],
    position: Callable[[Any, str], tuple[int, int]],
) -> Iterator[None]:
    """Gives `train` no epochs if `is_finished(checkpoint, max_steps)`. A callback cannot do that,
    because the Trainer reads `should_training_stop` only after a step.

    The Trainer assumes that data without a length is in its first epoch. This makes it resume at
    `position(args, checkpoint)`: an epoch, and the steps in it that are done.
    """
    path: str | None = None

    def note_path(loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal path  # The script may pass another one than the callback has returned.
        path = args[2] if len(args) > 2 else kwargs.get("resume_from_checkpoint")
        return loop(*args, **kwargs)

    def change_plan(plan: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        nonlocal path
        epochs, steps_per_epoch, *rest, max_steps = plan(*args, **kwargs)
        if path and is_finished(path, max_steps):
            epochs = 0
        elif path and epochs == sys.maxsize and (at := position(trainer.args, path))[0] > 0:
            steps_per_epoch = _StepsPerEpoch(steps_per_epoch)
            steps_per_epoch.position = at
        path = None
        return (epochs, steps_per_epoch, *rest, max_steps)

    with (
        wrapped(trainer, "_inner_training_loop", note_path),
        wrapped(trainer, "set_initial_training_values", change_plan),
    ):
        yield


class _StepsPerEpoch(int):
    """The Trainer divides its step by this to get its position. Older releases do so in the middle
    of the training loop, so no method can be replaced.
    """

    position = (0, 0)

    def __rfloordiv__(self, step: int) -> int:
        return self.position[0]

    def __rmod__(self, step: int) -> int:
        return self.position[1]


@contextlib.contextmanager
def expecting_lost(best_checkpoint: str) -> Iterator[None]:
    """Newer releases warn at a resume that they ignore a best checkpoint which is gone."""

    def is_true(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith(f"The best checkpoint {best_checkpoint} ")

    (logger := logging.getLogger("transformers.trainer")).addFilter(is_true)
    try:
        yield
    finally:
        logger.removeFilter(is_true)
