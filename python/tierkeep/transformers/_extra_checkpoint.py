"""Lets the Trainer write a checkpoint that the script has not asked for, and deletes it later.

A subclass may do anything with the folder that it has just saved, so this is a real checkpoint, in
its usual place.

# Invariants

- There is at most one. It stays until the next save, because a subclass may still be uploading it.
- It never replaces a folder, counts for `save_total_limit`, becomes the best one, or is pushed.
- A note in `output_dir` names it before it exists, so the start after a kill deletes it too.
"""

from __future__ import annotations

import contextlib
import copy
import shutil
from pathlib import Path
from typing import Any

from accelerate.utils import gather_object
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from tierkeep._job.patches import replaced
from tierkeep._state import _rng

_NOTE = ".tierkeep-extra"

#: In place of `output_dir`, if that already has a folder of the step.
_SPARE = ".tierkeep-spare"


def folder_of(parent: str | Path, step: int) -> Path:
    """The path that the Trainer gives a checkpoint."""
    return Path(parent, f"{PREFIX_CHECKPOINT_DIR}-{step}")


def reserve(trainer: Any) -> Path:
    """Returns the folder for the current step. All ranks must call it."""
    remove(trainer)
    trainer.accelerator.wait_for_everyone()
    output_dir = Path(trainer.args.output_dir)
    step = trainer.state.global_step
    is_taken = any(gather_object([folder_of(output_dir, step).exists()]))
    folder = folder_of(output_dir / _SPARE if is_taken else output_dir, step)
    folder.parent.mkdir(parents=True, exist_ok=True)
    if trainer.is_local_process_zero() and not is_taken:
        (output_dir / _NOTE).write_text(str(step))
    trainer.accelerator.wait_for_everyone()
    return folder


def write(trainer: Any, save: Any, folder: Path) -> None:
    """Calls `save`, the trainer's `_save_checkpoint`, and undoes its effects on the training."""
    state = copy.copy(trainer.state)
    state.stateful_callbacks = copy.deepcopy(state.stateful_callbacks)
    settings: dict[str, Any] = {
        "save_total_limit": None,
        "push_to_hub": False,
        "save_only_model": False,
    }
    is_spare = folder.parent.name == _SPARE
    if is_spare:
        settings["output_dir"] = str(folder.parent)
    with (
        _rng.kept(),
        replaced(trainer.args, **settings),
        replaced(trainer, state=state, current_flos=trainer.current_flos),
    ):
        save(trainer.model_wrapped, None)
    if trainer.is_world_process_zero() and not is_spare:
        with contextlib.suppress(FileNotFoundError):  # A subclass may have moved the folder.
            (folder.parent / _NOTE).write_text(f"{state.global_step} {_written_at(folder)}")


def find(output_dir: str) -> Path | None:
    """The extra checkpoint, unless a job without tierkeep has since saved the same step."""
    try:
        step, _, written_at = Path(output_dir, _NOTE).read_text().partition(" ")
        folder = folder_of(output_dir, int(step))
    except (OSError, ValueError):
        return None
    with contextlib.suppress(FileNotFoundError):  # A kill has interrupted its removal.
        if written_at and written_at != _written_at(folder):
            return None
    return folder


def remove(trainer: Any) -> None:
    """Each node may have an `output_dir` of its own, so one process of each deletes."""
    if not trainer.is_local_process_zero():
        return
    output_dir = trainer.args.output_dir
    if folder := find(output_dir):
        shutil.rmtree(folder, ignore_errors=True)
    shutil.rmtree(Path(output_dir, _SPARE), ignore_errors=True)
    Path(output_dir, _NOTE).unlink(missing_ok=True)


def _written_at(folder: Path) -> str:
    return str((folder / TRAINER_STATE_NAME).stat().st_mtime_ns)
