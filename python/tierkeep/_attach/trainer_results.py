"""The results of the Trainer under `tierkeep run`.

Some tools never call `save_model`: their result is the best or the last checkpoint, or they build
their model from it.

# Invariants

- When training has finished, `output_dir` has the best checkpoint's model. It has the last step's
  too, unless the Trainer's arguments ask only for the best.
- A model that only tierkeep has asked for replaces no other, and goes if the tool writes one.
  Otherwise it loses the name of a checkpoint at exit, because tools would try to resume from it.
- A folder that the tool has created, changed or linked to is neither deleted nor renamed.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tierkeep import _attach
from tierkeep._attach import results
from tierkeep._hosts import _trainer_best
from tierkeep._hosts._extra_checkpoint import folder_of
from tierkeep._hosts._patches import wrapped
from tierkeep._hosts._trainer_own import is_abandoned
from tierkeep._rng import Rng
from tierkeep.errors import CheckpointNotFoundError
from tierkeep.transformers import CheckpointCallback, _of_first_rank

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
    """Reports `output_dir`, and writes the models that it lacks in the end."""

    #: The step of the newest checkpoint that the Trainer has written in this start.
    _written_step: int | None = None

    def on_train_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        super().on_train_begin(args, state, control, **more)
        self._folder = Path(args.output_dir).resolve()
        _begin(self, state.global_step, self._folder)

    def on_save(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        super().on_save(args, state, control, **more)
        self._written_step = state.global_step

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **more: Any) -> None:
        super().on_log(args, state, control, logs, **more)
        _replace_lost_best(self, self._trainer)

    def on_train_end(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        ckpt = self.ckpt
        assert ckpt is not None
        super().on_train_end(args, state, control, **more)
        if self._is_cut_short():
            return
        missing = _of_first_rank(ckpt, self._missing_last(args, state) if ckpt.rank == 0 else None)
        aside = self._aside(state)
        is_ours = bool(missing) and (missing == str(aside) or not os.path.lexists(missing))
        if missing:
            _write_model(self._trainer, missing, is_ours)
        if ckpt.rank > 0:
            return
        last = Path(missing or folder_of(self._folder, state.global_step))
        final = last
        if is_ours and last.exists():
            final = last if self._replaces_checkpoint(args) else aside
            before = _models_in(self._folder)
            atexit.register(_tidy_up, last, final, _entries_in(last), before, os.getpid())
        best = _bring_best(self._folder, state)
        kept = results.names_in(self._folder, [best, last, final])
        results.end(state.global_step, results.Output(_CHECKPOINTS, kept))

    def _missing_last(self, args: Any, state: Any) -> str | None:
        """The folder for the model of the last step, if that must still be written."""
        keeps_only_best = args.save_strategy == "best" or args.save_total_limit == 1
        if state.best_model_checkpoint and (args.load_best_model_at_end or keeps_only_best):
            return None
        if self._written_step == state.global_step:
            return None
        folder = folder_of(self._folder, state.global_step)
        if not os.path.lexists(folder):
            return str(folder)
        if self._replaces_checkpoint(args) and not is_abandoned(str(folder)):
            if not _trainer_best.has_model(folder):
                return str(folder)
            if _trainer_best.is_of_job(str(folder), state):
                return None
        return str(self._aside(state))

    def _replaces_checkpoint(self, args: Any) -> bool:
        """Whether the Trainer's checkpoint of the last step was due in an earlier start."""
        return not self._has_steps_left and bool(args.save_strategy != "no")

    def _aside(self, state: Any) -> Path:
        return self._folder / f"tierkeep-model-{state.global_step}"


def _replace_lost_best(keeper: CheckpointCallback, trainer: Any) -> None:
    """After its last log, the Trainer fails if its best checkpoint does not exist."""
    state = trainer.state
    lost = keeper._lost  # noqa: SLF001
    is_last = any("total_flos" in row for row in state.log_history[-1:])
    if is_last and lost and keeper.ckpt is not None and not trainer.args.load_best_model_at_end:
        if _of_first_rank(keeper.ckpt, lost == state.best_model_checkpoint):
            state.best_model_checkpoint = _put_best_back(keeper, trainer, lost)
        keeper._lost = None  # noqa: SLF001


def _put_best_back(keeper: CheckpointCallback, trainer: Any, lost: str) -> str | None:
    held = keeper._held  # noqa: SLF001
    assert held is not None
    if keeper._is_cut_short():  # noqa: SLF001
        return None
    folder = os.path.join(trainer.args.output_dir, os.path.basename(lost))
    if _of_first_rank(held.ckpt, _trainer_best.is_of_job(folder, trainer.state)):
        return folder
    trainer.state.best_model_checkpoint = lost
    try:
        _trainer_best.load_from_run(trainer, held, lambda: None, is_own=True)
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
    if not best.exists() or _trainer_best.is_of_job(str(best), state):
        shutil.copytree(named, best, dirs_exist_ok=True)
    return best


def _begin(keeper: CheckpointCallback, step: int, folder: Path) -> None:
    assert keeper.ckpt is not None
    if keeper.ckpt.rank == 0:
        results.begin(
            *(keeper.ckpt, step, folder, results.Output(_CHECKPOINTS), _OUTDATED),
            is_finished=not keeper._has_steps_left,  # noqa: SLF001
            storage_options=keeper._open.get("storage_options"),  # noqa: SLF001
        )


@contextlib.contextmanager
def beside_own(keeper: CheckpointCallback, trainer: Any) -> Iterator[None]:
    """Reports `output_dir` for the script's own callback. It writes no missing last model."""
    destination = keeper._open["destination"]  # noqa: SLF001
    if trainer.is_world_process_zero():
        _attach.announce_own_callback(destination)
    if not _attach.is_run(destination):
        yield
        return
    folder = Path(trainer.args.output_dir).resolve()
    # The checkpoints among a finished job's results stay results.
    restored: set[Path] = set()

    def begin(restore: Callable[..., Any], *args: Any, **more: Any) -> Any:
        control = restore(*args, **more)
        present = set(folder.glob("checkpoint-*"))
        _begin(keeper, trainer.state.global_step, folder)
        restored.update(set(folder.glob("checkpoint-*")) - present)
        return control

    def log(original: Callable[..., Any], *args: Any, **more: Any) -> Any:
        control = original(*args, **more)
        _replace_lost_best(keeper, trainer)
        return control

    with wrapped(keeper, "on_train_begin", begin), wrapped(keeper, "on_log", log):
        yield
    if not trainer.is_world_process_zero() or keeper._is_cut_short():  # noqa: SLF001
        return
    state = trainer.state
    last = folder_of(folder, state.global_step)
    kept = [*restored, _bring_best(folder, state), None if is_abandoned(str(last)) else last]
    results.end(state.global_step, results.Output(_CHECKPOINTS, results.names_in(folder, kept)))


def _write_model(trainer: Any, folder: str, is_ours: bool) -> None:
    """All ranks call this. The folder gets no `trainer_state.json`, so no job resumes from it."""
    numbers = Rng().state_dict()
    trainer.accelerator.wait_for_everyone()
    try:
        trainer.save_model(folder, _internal_call=True)
        plugin = trainer.accelerator.state.fsdp_plugin if trainer.is_fsdp_enabled else None
        if plugin is not None and "FULL_STATE_DICT" not in str(plugin.state_dict_type):
            trainer._save_optimizer_and_scheduler(folder)  # noqa: SLF001  # It writes the shards.
    except Exception as error:  # The script has not asked for it, and may save in its own way.
        if is_ours:
            shutil.rmtree(folder, ignore_errors=True)
        logger.warning(
            "could not write the last model to %s (%r). If the command writes none, get it with "
            "`tierkeep export`",
            *(folder, error),
        )
    trainer.accelerator.wait_for_everyone()
    Rng().load_state_dict(numbers)


def _models_in(folder: Path) -> set[tuple[Path, int]]:
    """The weights in `folder` and one level below it, with their times."""
    patterns = (*_WEIGHTS, *(f"*/{name}" for name in _WEIGHTS))
    paths = (path for pattern in patterns for path in folder.glob(pattern))
    files = (path for path in paths if not (path.is_symlink() or path.parent.is_symlink()))
    return {(path, path.stat().st_mtime_ns) for path in files}


def _entries_in(folder: Path) -> set[tuple[Path, int]]:
    return {(path, path.lstat().st_mtime_ns) for path in folder.rglob("*")}


def _tidy_up(
    written: Path,
    final: Path,
    entries: set[tuple[Path, int]],
    models: set[tuple[Path, int]],
    pid: int,
) -> None:
    """Deletes the `written` model if the tool has added to `models`, or else renames it."""
    if os.getpid() != pid:
        return
    if final != written:
        shutil.rmtree(final, ignore_errors=True)  # It is from an earlier start.
    folder = written.parent
    links = (path for path in (*folder.glob("*"), *folder.glob("*/*")) if path.is_symlink())
    is_linked = any(link.resolve().is_relative_to(written) for link in links)
    if is_linked or _entries_in(written) != entries:
        return
    if _models_in(folder) - models:
        shutil.rmtree(written, ignore_errors=True)
    else:
        shutil.move(written, final)
