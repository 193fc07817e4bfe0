"""The results of the Trainer under `tierkeep run`.

Some tools never call `save_model`: their result is the best or the last checkpoint, or they build
their model from it.

# Invariants

- When training has finished, `output_dir` has the models of the best and the last checkpoint that
  the Trainer's arguments ask for, also if they were lost with an earlier start's folder.
- No other model is written while the script runs. If the command ends without one, the launcher
  exports the last step (`node-agent/src/run/last_model.rs`).
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tierkeep._job import launcher, results
from tierkeep._job.native import of_first_rank
from tierkeep._job.patches import wrapped
from tierkeep._state import _rng
from tierkeep.accelerate._common import RankState
from tierkeep.errors import CheckpointNotFoundError
from tierkeep.transformers import _best
from tierkeep.transformers._callback import CheckpointCallback, has_ended
from tierkeep.transformers._compat import save_model, save_optimizer
from tierkeep.transformers._extra_checkpoint import folder_of
from tierkeep.transformers._own_checkpoints import is_abandoned
from tierkeep.transformers._start import Start

logger = logging.getLogger("tierkeep")

_CHECKPOINTS = (
    "checkpoint-[0-9]*",
    "tmp-checkpoint-*",
    "abandoned-checkpoint-*",
    "tierkeep-model-*",
)
_WEIGHTS = ("model*.safetensors", "pytorch_model*.bin", "adapter_model.*")
#: What an earlier end has left. axolotl builds no new model if it finds an index.
_OUTDATED = (*_CHECKPOINTS, *_WEIGHTS, "model*.index.json", "pytorch_model*.index.json")


class ResultsCallback(CheckpointCallback):
    """Reports `output_dir`, and replaces the checkpoints that it has lost."""

    #: The step of the newest checkpoint that the Trainer has written in this start.
    _written_step: int | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        super().on_train_begin(args, state, control, **more)
        self._folder = Path(args.output_dir).resolve()
        _begin(self._start, state.global_step, self._folder)

    def on_save(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        super().on_save(args, state, control, **more)
        self._written_step = state.global_step

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **more: Any) -> None:
        super().on_log(args, state, control, logs, **more)
        _after_log(self)

    def on_train_end(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        ckpt, trainer = self._start.ckpt, self._start.trainer
        super().on_train_end(args, state, control, **more)
        last = folder_of(self._folder, state.global_step)
        is_missing = ckpt.rank == 0 and self._lacks_last(args, state, last)
        is_free = is_missing and not (_best.has_model(last) or is_abandoned(str(last)))
        is_lost = is_free and self._was_due_earlier(args, state)
        if lost := of_first_rank(ckpt, str(last) if is_lost else None):
            _write_model(trainer, lost)
        if ckpt.rank > 0:
            return
        kept = [_bring_best(self._folder, state)]
        extras = None
        if is_missing and not is_lost:
            extras = _write_extras(trainer)
        if extras is None or is_free:
            kept.append(last)
        output = results.Output(_CHECKPOINTS, results.names_in(self._folder, kept))
        results.end(state.global_step, output, model_extras=extras)

    def _lacks_last(self, args: Any, state: Any, last: Path) -> bool:
        """Whether the last step's model is a result, and is not in its checkpoint `last`."""
        keeps_only_best = args.save_strategy == "best" or args.save_total_limit == 1
        if state.best_model_checkpoint and (args.load_best_model_at_end or keeps_only_best):
            return False
        if self._written_step == state.global_step:
            return False
        if self._start.has_steps_left or args.save_strategy == "no" or is_abandoned(str(last)):
            return True
        return not _best.is_of_job(str(last), state)

    def _was_due_earlier(self, args: Any, state: Any) -> bool:
        """Whether the Trainer's checkpoint of the last step was due in an earlier start."""
        if self._start.has_steps_left:
            return False
        if args.save_strategy != "steps":
            return bool(args.save_strategy == "epoch")
        is_scheduled = state.save_steps and state.global_step % state.save_steps == 0
        return bool(is_scheduled or state.global_step >= state.max_steps)


def _after_log(keeper: CheckpointCallback) -> None:
    """The last log ends training. It comes before the script's own `on_train_end`."""
    if keeper._training is None or not has_ended(keeper._start.trainer.state):
        return
    start, state = keeper._start, keeper._start.trainer.state
    # The Trainer fails next if its best checkpoint does not exist.
    if start.lost and not start.trainer.args.load_best_model_at_end:
        if of_first_rank(start.ckpt, start.lost == state.best_model_checkpoint):
            state.best_model_checkpoint = _put_best_back(start, keeper._training.held, start.lost)
        start.lost = None
    if start.ckpt.rank == 0 and not start.is_cut_short:
        results.end(state.global_step, results.Output(_CHECKPOINTS))


def _put_best_back(start: Start, held: RankState, lost: str) -> str | None:
    if start.is_cut_short:
        return None
    trainer = start.trainer
    folder = os.path.join(trainer.args.output_dir, os.path.basename(lost))
    if of_first_rank(held.ckpt, _best.is_of_job(folder, trainer.state)):
        return folder
    trainer.state.best_model_checkpoint = lost
    try:
        _best.load_from_run(trainer, held, lambda: None, is_own=True)
    except CheckpointNotFoundError:
        if trainer.is_world_process_zero():
            logger.warning("the best checkpoint %s is gone, and the run lacks its step", lost)
        return None
    os.makedirs(folder, exist_ok=True)  # With a sharded state dict, `save_model` does nothing.
    return folder


def _bring_best(folder: Path, state: Any) -> Path | None:
    """The best checkpoint. It is copied to `folder` if an earlier start had another one."""
    if not state.best_model_checkpoint:
        return None
    named = Path(state.best_model_checkpoint)
    if not os.path.isdir(named) or results.names_in(folder, [named]):
        return named
    best = folder / named.name
    if not best.exists() or _best.is_of_job(str(best), state):
        shutil.copytree(named, best, dirs_exist_ok=True)
    return best


def _begin(start: Start, step: int, folder: Path) -> None:
    if start.ckpt.rank == 0:
        results.begin(
            *(start.ckpt, step, folder, results.Output(_CHECKPOINTS), _OUTDATED),
            is_finished=not start.has_steps_left,
            storage_options=start.options.get("storage_options"),
        )


@contextlib.contextmanager
def beside_own(keeper: CheckpointCallback, trainer: Any) -> Iterator[None]:
    """Reports `output_dir` for the script's own callback. It writes no missing last model."""
    destination = keeper._options["destination"]
    if trainer.is_world_process_zero():
        launcher.announce_own_callback(destination)
    if not launcher.is_run(destination):
        yield
        return
    folder = Path(trainer.args.output_dir).resolve()
    # The checkpoints among a finished job's results stay results.
    restored: set[Path] = set()

    def begin(restore: Callable[..., Any], *args: Any, **more: Any) -> Any:
        control = restore(*args, **more)
        present = set(folder.glob("checkpoint-*"))
        _begin(keeper._start, trainer.state.global_step, folder)
        restored.update(set(folder.glob("checkpoint-*")) - present)
        return control

    def log(original: Callable[..., Any], *args: Any, **more: Any) -> Any:
        control = original(*args, **more)
        _after_log(keeper)
        return control

    with wrapped(keeper, "on_train_begin", begin), wrapped(keeper, "on_log", log):
        yield
    if not trainer.is_world_process_zero() or keeper._start.is_cut_short:
        return
    state = trainer.state
    last = folder_of(folder, state.global_step)
    kept = [*restored, _bring_best(folder, state), None if is_abandoned(str(last)) else last]
    results.end(state.global_step, results.Output(_CHECKPOINTS, results.names_in(folder, kept)))


@_rng.kept()
def _write_model(trainer: Any, folder: str) -> None:
    """All ranks call this. The folder gets no `trainer_state.json`, so no job resumes from it."""
    is_ours = not os.path.lexists(folder)
    trainer.accelerator.wait_for_everyone()
    try:
        save_model(trainer, folder)
        plugin = trainer.accelerator.state.fsdp_plugin if trainer.is_fsdp_enabled else None
        if plugin is not None and "FULL_STATE_DICT" not in str(plugin.state_dict_type):
            save_optimizer(trainer, folder)  # It writes the shards.
    except Exception as error:  # The script may save in its own way.
        if is_ours:
            shutil.rmtree(folder, ignore_errors=True)
        logger.warning(
            "could not write the last model to %s (%r). If the command writes none, get it with "
            "`tierkeep export`",
            *(folder, error),
        )
    trainer.accelerator.wait_for_everyone()


def _write_extras(trainer: Any) -> Path:
    """Gives the launcher the tokenizer. `save_model` would also write the training arguments, but
    they may hold a token or a password that the script has not asked to store.
    """
    folder = launcher.reports() / "model"
    if not folder.parent.exists():  # The launcher is on another node.
        return folder
    tokenizer = trainer.processing_class
    if tokenizer is None:
        tokenizer = getattr(trainer.data_collator, "tokenizer", None)
    try:
        folder.mkdir(exist_ok=True)
        if tokenizer is not None:
            tokenizer.save_pretrained(str(folder))
    except Exception as error:  # The script has not asked for it.
        logger.info("an exported model will lack its tokenizer: %r", error)
    return folder
