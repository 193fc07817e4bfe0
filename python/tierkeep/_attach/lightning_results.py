"""The results of Lightning under `tierkeep run`: the folders of its checkpoints and its loggers."""

from __future__ import annotations

import glob
import logging
from pathlib import Path
from typing import Any

from tierkeep._attach import results
from tierkeep.lightning import CheckpointCallback
from tierkeep.lightning._state import writers_of

logger = logging.getLogger("tierkeep")


class ResultsCallback(CheckpointCallback):
    """Reports those folders, and which checkpoints in them are results."""

    _results: tuple[Path, results.Output] | None = None

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        super().on_fit_start(trainer, pl_module)
        self._results = None
        if self.checkpointer is not None and trainer.is_global_zero:
            self._results = _folder_of(trainer)
            if self._results is not None:
                results.begin(self.checkpointer, trainer.global_step, *self._results)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        super().on_fit_end(trainer, pl_module)
        if self._results is None:
            return
        folder, output = self._results
        kept: list[str] = []
        series: list[Path] = []
        for writer in writers_of(trainer):
            kept += [writer.best_model_path, writer.last_model_path]
            if writer.save_top_k != -1:
                kept += writer.best_k_models
            elif writer.dirpath:
                kept += list(writer.best_k_models)[-1:]
                series += Path(writer.dirpath).rglob(f"*{writer.FILE_EXTENSION}")
        checkpoints = [glob.escape(name) for name in results.names_in(folder, series)]
        output = output._replace(checkpoints=checkpoints, kept=results.names_in(folder, kept))
        results.end(trainer.global_step, output)


def _folder_of(trainer: Any) -> tuple[Path, results.Output] | None:
    """`default_root_dir`, unless the checkpoints are elsewhere. None if the trainer writes no file.

    By default that is the working directory, of which only the trainer's own folders count.
    """
    writers = writers_of(trainer)
    given = [one.dirpath for one in writers] + [one.log_dir for one in trainer.loggers]
    own = [Path(path).resolve() for path in given if path and "://" not in str(path)]
    is_remote = "://" in trainer.default_root_dir
    folder = Path.cwd() if is_remote else Path(trainer.default_root_dir).resolve()
    if not own and folder == Path.cwd():
        return None
    if own and not own[0].is_relative_to(folder):
        folder = own[0]
    for path in own:
        if not path.is_relative_to(folder):
            logger.info("%s is not stored, because it is outside %s", path, folder)
    is_project = folder == Path.cwd() and folder not in own
    return folder, results.Output(
        checkpoints=["*.ckpt", *(f"*{one.FILE_EXTENSION}" for one in writers)],
        shared=["*"] if is_project else ["version_*", "*/version_*"],
        own=results.names_in(folder, own),
    )
