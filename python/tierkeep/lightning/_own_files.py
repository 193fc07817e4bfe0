"""Lightning's own checkpoint files beside a run, and what `fit(ckpt_path=...)` means for it.

Each file that is written beside a run gets a mark with that run. So the job's newest file can be
told from an older one, and from that of another job, wherever the script has put it.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tierkeep._base.settings._address import run_key
from tierkeep.lightning import _compat

logger = logging.getLogger("tierkeep")

#: The entry of Lightning's checkpoint dict that has the mark.
MARK = "tierkeep_run"


class Loaded(NamedTuple):
    """The file that Lightning has loaded for `ckpt_path`."""

    path: str
    step: int
    mark: str | None
    #: Why it could not be read. That matters only if the run has no checkpoint.
    error: Exception | None = None


def mark_of(destination: str | os.PathLike[str]) -> str:
    """The mark for the files of a run."""
    return hashlib.sha256(os.fsencode(run_key(os.fspath(destination)).rstrip("/"))).hexdigest()[:16]


def try_to_read(
    errors: list[Exception], read: Callable[..., None], *args: Any, **more: Any
) -> None:
    """Goes around Lightning's read of `ckpt_path`. It loads nothing from a file that is unread."""
    try:
        read(*args, **more)
    except Exception as error:  # Unpickling may raise anything.
        errors.append(error)


def loaded(trainer: Any, errors: list[Exception]) -> Loaded | None:
    """Call it first in `on_fit_start`, because a tuner loads a file of its own."""
    if errors:
        return Loaded(str(trainer.ckpt_path), 0, None, errors[0])
    # After a requeue Lightning itself chooses its file, which is from within a step.
    if not trainer.ckpt_path or trainer.ckpt_path == _compat.requeue_path(trainer):
        return None
    content = _compat.loaded_checkpoint(trainer)
    return Loaded(str(trainer.ckpt_path), content.get("global_step", 0), content.get(MARK))


def is_newest(file: Loaded, mark: str, writers: list[Any], step_of_script: int) -> bool:
    """Whether a script that looks for its job's newest file may have found this one.

    Args:
        writers: each `ModelCheckpoint`, with its restored state.
        step_of_script: the newest step that anything else has written.
    """
    names = ("last_model_path", _compat.LAST_PATH)
    newest = [path for writer in writers for name in names if (path := getattr(writer, name, ""))]
    if Path(file.path).resolve() in (Path(path).resolve() for path in newest):
        return True
    if _is_last(file, writers):
        return True
    steps = [step_of_script, *(getattr(writer, _compat.LAST_STEP, 0) for writer in writers)]
    are_lost = bool(newest) and not any(map(os.path.exists, newest))
    is_newest_left = are_lost and _is_newest_in_folder(file)
    return file.mark == mark and (file.step >= max(steps) or file.step in steps or is_newest_left)


def warn_if_own(file: Loaded, writers: list[Any]) -> None:
    """For a run that starts over. The script may mean to go back to that file, or may pass its
    newest one at every start.
    """
    if _writers_of_folder(file, writers) and (
        _is_last(file, writers) or _is_newest_in_folder(file)
    ):
        logger.warning(
            "the run starts over, but Lightning has loaded %s, so training continues from that "
            "file. To train from step 0, move the job's files out of that folder, and go back "
            "again",
            file.path,
        )


def _writers_of_folder(file: Loaded, writers: list[Any]) -> list[Any]:
    """The writers whose folder has the file."""
    folder = Path(file.path).parent.resolve()
    return [one for one in writers if one.dirpath and Path(one.dirpath).resolve() == folder]


def _is_last(file: Loaded, writers: list[Any]) -> bool:
    """Whether `ckpt_path="last"` could have chosen the file."""
    name = Path(file.path).stem
    return any(
        name.startswith(one.CHECKPOINT_NAME_LAST) for one in _writers_of_folder(file, writers)
    )


def _is_newest_in_folder(file: Loaded) -> bool:
    path = Path(file.path)
    try:
        times = [other.stat().st_mtime for other in path.parent.glob(f"*{path.suffix}")]
        return path.stat().st_mtime >= max(times, default=0)
    except OSError:
        return False
