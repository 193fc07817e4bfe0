"""`Trainer.train` of Transformers under `tierkeep run`."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tierkeep._advice import WayIn
from tierkeep._checkpointer import driver
from tierkeep._job import arguments, inputs, job, launcher
from tierkeep._job.arguments import Effect
from tierkeep._state._script import split_record
from tierkeep.transformers._callback import CheckpointCallback
from tierkeep.transformers._own_checkpoints import step_of
from tierkeep.transformers._results import ResultsCallback, beside_own

logger = logging.getLogger("tierkeep")


class AttachedCallback(ResultsCallback):
    """Also checks that the run belongs to this model, data set and training arguments."""

    _train_gets_path = False  # It is attached to `Trainer.train`, below any subclass.
    _is_attached = True
    _way_in = WayIn.ATTACHED

    def __init__(self, trainer: Any) -> None:
        super().__init__(**launcher.options(trainer.model))
        self._inputs = inputs.of_model(trainer.model)
        self._inputs["data set"] = inputs.of_data(trainer.train_dataset)
        self._arguments = arguments.of_trainer(trainer.args)
        for name, config in (getattr(trainer.model, "peft_config", None) or {}).items():
            dropout = {"lora_dropout": getattr(config, "lora_dropout", None)}
            self._arguments.update(arguments.of_known(dropout, Effect.TRAINING, f"{name}."))
        self._changed: dict[str, arguments.Change] = {}

    def resume_path(self, trainer: Any, requested: Any) -> Any:
        """What replaces the script's `resume_from_checkpoint`."""
        # Unless the script resumes from them, those checkpoints may be another experiment's.
        self._uses_output_dir = bool(requested)
        named = self._named = None if _wants_newest(trainer, requested) else os.fspath(requested)
        path = self.newest(trainer, rollback_to=launcher.rollback_to())
        assert self.ckpt is not None
        run = driver(self.ckpt)
        record = split_record(self._found.tree)[1] if self._found else None
        saved = record.inputs if record else None
        inputs.check(saved, self._inputs)
        self._changed = arguments.agreed_changes(run, saved, self._arguments)
        run.script.record_inputs(self._inputs | arguments.stored(self._arguments))
        origin = path and f"step {step_of(path)}"
        if named is not None:
            # Tools name the last folder in `output_dir` by themselves.
            is_abandoned = run.goes_back and (path is not None or _is_own(trainer, named))
            if self._found is None and not is_abandoned:
                path = requested
                origin = named
            elif trainer.is_world_process_zero():
                _log_overruled(named, path)
        if trainer.is_world_process_zero():
            launcher.announce(type(trainer).__name__, origin)
        return path

    def _is_finished(self, path: str, max_steps: int) -> bool:
        is_finished = super()._is_finished(path, max_steps)
        if self.ckpt is not None and self._found is not None:
            logs = self.ckpt.rank == 0
            arguments.report(self._changed, self._found.step, is_finished=is_finished, logs=logs)
        return is_finished

    def exit_if_stopped(self) -> None:
        """After `train`: the tool would take a stopped job's model for finished."""
        if self.stopped:
            job.exit_with(self._exit_code)


def _log_overruled(named: str, path: str | None) -> None:
    step = step_of(named)
    resumed = step_of(path) if path else 0
    if step == resumed:
        return
    advice = "To train from it, use another run path"
    if step is not None and step < (resumed or 0):
        advice = f"To go back to it, use `tierkeep run --rollback-to {step}`"
    logger.warning(
        "resume_from_checkpoint=%s is not used, because the run continues from step %s. %s",
        *(named, resumed, advice),
    )


def _is_own(trainer: Any, path: str) -> bool:
    return Path(path).resolve().parent == Path(trainer.args.output_dir).resolve()


def _wants_newest(trainer: Any, requested: Any) -> bool:
    """Tools pass the last folder in `output_dir`, even if a kill has left it half-written."""
    if not requested or requested is True:
        return True
    is_incomplete = os.path.isdir(requested) and not Path(requested, "trainer_state.json").exists()
    return is_incomplete and _is_own(trainer, requested)


def train(
    original: Callable[..., Any],
    trainer: Any,
    resume_from_checkpoint: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Calls `original` with the callback. After a signal it exits, because the tool would take the
    model for finished.
    """
    callbacks = trainer.callback_handler.callbacks
    keeper = next((one for one in callbacks if isinstance(one, CheckpointCallback)), None)
    if keeper is not None and not isinstance(keeper, AttachedCallback):
        launcher.refuse_rollback("the script's own callback: pass rollback_to= to its newest()")
        with launcher.training(), beside_own(keeper, trainer):
            return original(trainer, resume_from_checkpoint, *args, **kwargs)
    launcher.claim(trainer, continues=False)
    keeper = keeper or AttachedCallback(trainer)
    with launcher.training():
        path = keeper.resume_path(trainer, resume_from_checkpoint)
        result = original(trainer, path, *args, **kwargs)
        keeper.exit_if_stopped()
    return result
