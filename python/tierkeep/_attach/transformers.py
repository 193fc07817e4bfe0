"""`Trainer.train` of Transformers under `tierkeep run`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from tierkeep import _attach
from tierkeep._attach import inputs
from tierkeep._attach.trainer_results import ResultsCallback
from tierkeep._checkpointer import driver
from tierkeep._hosts._unfinished import EXIT_CODE
from tierkeep._state._script import split_record
from tierkeep.transformers import CheckpointCallback


class AttachedCallback(ResultsCallback):
    """Also checks that the run belongs to this model and data set."""

    _train_gets_path = False  # It is attached to `Trainer.train`, below any subclass.

    def __init__(self, trainer: Any) -> None:
        super().__init__(**_attach.options(trainer.model))
        self._inputs = inputs.of_model(trainer.model)
        self._inputs["data set"] = inputs.of_data(trainer.train_dataset)

    def resume_path(self, trainer: Any, requested: Any) -> Any:
        """What replaces the script's `resume_from_checkpoint`."""
        # Unless the script resumes from them, those checkpoints may be another experiment's.
        self._uses_output_dir = bool(requested)
        path = self.newest(trainer)
        assert self.ckpt is not None
        record = split_record(self._found.tree)[1] if self._found else None
        inputs.check(record.inputs if record else None, self._inputs)
        driver(self.ckpt).script.record_inputs(self._inputs)
        step = path and f"step {path.rpartition('-')[2]}"
        if self._found is None and not _wants_newest(trainer, requested):
            path = step = requested
        if trainer.is_world_process_zero():
            _attach.announce(type(trainer).__name__, step)
        return path


def _wants_newest(trainer: Any, requested: Any) -> bool:
    """Tools pass the last folder in `output_dir`, even if a kill has left it half-written."""
    if not requested or requested is True:
        return True
    folder = Path(requested).resolve()
    is_own = folder.is_dir() and folder.parent == Path(trainer.args.output_dir).resolve()
    return is_own and not (folder / "trainer_state.json").exists()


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
        if trainer.is_world_process_zero():
            _attach.announce_own(keeper._open["destination"])  # noqa: SLF001
        with _attach.training():
            return original(trainer, resume_from_checkpoint, *args, **kwargs)
    _attach.claim(trainer, continues=False)
    keeper = keeper or AttachedCallback(trainer)
    with _attach.training():
        path = keeper.resume_path(trainer, resume_from_checkpoint)
        result = original(trainer, path, *args, **kwargs)
        if keeper.stopped:
            raise SystemExit(EXIT_CODE)
    return result
