"""Warns if a run that starts over continues one of Lightning's own checkpoints."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from tierkeep._checkpointer import Checkpointer, driver
from tierkeep.lightning._state import writers_of

logger = logging.getLogger("tierkeep")


def warn_of_own_file(trainer: Any, ckpt: Checkpointer) -> None:
    """For a start that has restored nothing.

    The script may mean to go back to that file, or may pass `ckpt_path="last"` at every start.
    """
    if not (driver(ckpt).goes_back and trainer.is_global_zero and trainer.ckpt_path):
        return
    folders = [Path(writer.dirpath).resolve() for writer in writers_of(trainer) if writer.dirpath]
    if Path(trainer.ckpt_path).resolve().parent in folders:
        logger.warning(
            "the run starts over, but Lightning has loaded %s, so training continues from that "
            "file. To train from step 0, move the job's files out of that folder, and go back "
            "again",
            trainer.ckpt_path,
        )
