"""The checkpoint folder from which the Trainer resumes a step of the run.

A subclass or a patch may add files to such a folder. To get them, its methods run while those of
`Trainer` itself, which write the model and the optimizer, do nothing. A method that never calls the
one that it overrides handles that large state itself, so it does not run.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import os
import tempfile
from collections.abc import Iterator
from typing import Any

import torch
import transformers.trainer
from transformers.trainer import SCHEDULER_NAME, Trainer
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from tierkeep._hosts import _carried_files, _overrides
from tierkeep._hosts._patches import replaced
from tierkeep._rng import Rng

logger = logging.getLogger("tierkeep")

_SAVE, _LOAD_MODEL = "_save_checkpoint", "_load_from_checkpoint"
_STATE_WRITERS = ("_save_optimizer_and_scheduler", "_save_scaler", "_save_rng_state")
_MODEL_WRITERS = ("save_model", "_save")
#: The methods that get the folder's path at a resume.
_READERS = (
    *("_inner_training_loop", "_init_training_state", "_prepare_for_training"),
    *(_LOAD_MODEL, "_load_optimizer_and_scheduler", "_load_scaler", "_load_rng_state"),
)


def new_folder(parent: str, step: int) -> str:
    """Creates a checkpoint folder with the name that the Trainer would give it."""
    path = os.path.join(parent, f"{PREFIX_CHECKPOINT_DIR}-{step}")
    os.mkdir(path)
    return path


@contextlib.contextmanager
def without_weights(trainer: Any, folder: str) -> Iterator[None]:
    """Lets `trainer` resume from `folder`, which has no model and no optimizer."""
    load, load_engine = (
        trainer._load_from_checkpoint,
        transformers.trainer.deepspeed_load_checkpoint,
    )
    is_extended = _overrides.extends(trainer, _LOAD_MODEL)

    def load_model(path: str, *rest: Any, **more: Any) -> None:
        if path != folder:
            load(path, *rest, **more)
        elif is_extended and len(os.listdir(folder)) > 1:
            try:
                with _disabled(_LOAD_MODEL):
                    load(path, *rest, **more)
            except FileNotFoundError as error:
                _warn(trainer, f"its {_LOAD_MODEL} needs the Trainer's own files ({error})")

    def load_deepspeed(engine: Any, path: str, *rest: Any, **more: Any) -> None:
        if path != folder:
            load_engine(engine, path, *rest, **more)
        else:  # With DeepSpeed the Trainer insists on this file. Loading it changes nothing.
            torch.save(trainer.lr_scheduler.state_dict(), os.path.join(folder, SCHEDULER_NAME))

    with contextlib.ExitStack() as stack:
        stack.enter_context(replaced(trainer, _load_from_checkpoint=load_model))
        if trainer.is_deepspeed_enabled:
            stack.enter_context(
                replaced(transformers.trainer, deepspeed_load_checkpoint=load_deepspeed)
            )
        yield


class SubclassFiles:
    """The files that the class of `trainer` adds to a checkpoint, if it can read them back."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._has_warned = trainer, False
        reads_best = trainer.args.load_best_model_at_end and _overrides.of(
            trainer, "_load_best_model"
        )
        reads = reads_best or any(_overrides.of(trainer, name) for name in _READERS)
        # `tierkeep run` and tracing libraries patch `Trainer.train`.
        reads = reads or any(one is not Trainer.train for one in _overrides.of(trainer, "train"))
        reads_model = reads_best or _overrides.extends(trainer, _LOAD_MODEL)
        names = (_SAVE, *_STATE_WRITERS, *(_MODEL_WRITERS if reads_model else ()))
        self._writers = [name for name in names if reads and _overrides.extends(trainer, name)]
        if reads and _overrides.of(trainer, _SAVE) and _SAVE not in self._writers:
            _warn(trainer, f"its {_SAVE} does not call that of the Trainer")

    def collect(self) -> _carried_files.Files:
        """Lets the subclass write its files for the current step."""
        if not self._writers:
            return []
        trainer, numbers = self._trainer, Rng().state_dict()
        with (
            tempfile.TemporaryDirectory(prefix="tierkeep-") as scratch,
            _disabled(_SAVE, *_STATE_WRITERS, *_MODEL_WRITERS),
            replaced(trainer.args, output_dir=scratch),
            replaced(trainer, state=copy.copy(trainer.state)),  # It may note the path there.
        ):
            folder = new_folder(scratch, trainer.state.global_step)
            try:
                for name in reversed(self._writers):
                    arguments = (trainer.model_wrapped, None) if name == _SAVE else (folder,)
                    if name != "_save" or trainer.args.should_save:
                        getattr(trainer, name)(*arguments)
            except Exception as error:  # It may expect the Trainer's own files.
                if not self._has_warned:
                    _warn(trainer, f"its {name} raised {error!r}")
                self._has_warned = True
            Rng().load_state_dict(numbers)
            return _carried_files.read(folder)


@contextlib.contextmanager
def _disabled(*names: str) -> Iterator[None]:
    """These methods of `Trainer` do nothing. A patch keeps the function that it has replaced in a
    variable, so the function itself must change.
    """
    with contextlib.ExitStack() as undo:
        for name in names:
            found = _overrides.originals(Trainer, getattr(Trainer, name, None), name)
            if found and not found[0].__closure__:
                undo.callback(setattr, found[0], "__code__", found[0].__code__)
                found[0].__code__ = _do_nothing.__code__
            else:
                undo.enter_context(replaced(Trainer, **{name: _do_nothing}))
        yield


def _do_nothing(*_: object, **__: object) -> None:
    pass


def _warn(trainer: Any, why: str) -> None:
    logger.warning(
        "a resume may lack files that %s adds to a checkpoint, because %s. If it needs them, "
        "protect the Trainer's own checkpoints with `tierkeep run --folder` instead",
        *(type(trainer).__name__, why),
    )
