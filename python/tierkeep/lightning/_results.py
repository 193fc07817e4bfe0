"""The results of Lightning under `tierkeep run`: the folders of its checkpoints and its loggers."""

from __future__ import annotations

import contextlib
import glob
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tierkeep._job import launcher, results
from tierkeep._job.patches import wrapped
from tierkeep.lightning import CheckpointCallback
from tierkeep.lightning._state import writers_of
from tierkeep.lightning._steps import step_of

logger = logging.getLogger("tierkeep")


class ResultsCallback(CheckpointCallback):
    """A callback with a `_Reporter`."""

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        self._reporter = _Reporter(self)
        self._reporter.begin(super().on_fit_start, trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self._reporter.end(super().on_fit_end, trainer, pl_module)


@contextlib.contextmanager
def beside_own(keeper: CheckpointCallback, trainer: Any) -> Iterator[None]:
    """Gives the script's own callback a `_Reporter`."""
    destination = keeper._destination
    if trainer.is_global_zero:
        launcher.announce_own_callback(destination)
    with contextlib.ExitStack() as patches:
        patches.enter_context(wrapped(keeper, "on_fit_start", _report_process))
        if launcher.is_run(destination):
            reporter = _Reporter(keeper)
            patches.enter_context(wrapped(keeper, "on_fit_start", reporter.begin))
            patches.enter_context(wrapped(keeper, "on_fit_end", reporter.end))
        yield


def _report_process(hook: Callable[[Any, Any], None], trainer: Any, pl_module: Any) -> None:
    launcher.begin()  # With `ddp_spawn`, this is another process.
    hook(trainer, pl_module)


class _Reporter:
    """Reports those folders, and which checkpoints in them are results. `ddp_spawn` pickles it."""

    def __init__(self, keeper: CheckpointCallback) -> None:
        self._keeper = keeper
        self._results: tuple[Path, results.Output] | None = None

    def begin(self, hook: Callable[[Any, Any], None], trainer: Any, pl_module: Any) -> None:
        hook(trainer, pl_module)
        ckpt = self._keeper.checkpointer
        if ckpt is None or not trainer.is_global_zero:
            return
        self._results = _folder_of(trainer)
        options = self._keeper._options.of_run.get("storage_options")
        results.begin(ckpt, step_of(trainer), *self._results, storage_options=options)

    def end(self, hook: Callable[[Any, Any], None], trainer: Any, pl_module: Any) -> None:
        hook(trainer, pl_module)
        if self._results is None or self._keeper._is_cut_short:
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
        results.end(step_of(trainer), output, [path.resolve() for path in series])


def _folder_of(trainer: Any) -> tuple[Path, results.Output]:
    """`default_root_dir`, unless the checkpoints are elsewhere.

    By default that is the working directory, of which only the trainer's own folders count, and
    the models that the script writes after training.
    """
    writers = writers_of(trainer)
    given = [one.dirpath for one in writers] + [one.log_dir for one in trainer.loggers]
    own = [Path(path).resolve() for path in given if path and "://" not in str(path)]
    is_remote = "://" in trainer.default_root_dir
    folder = Path.cwd() if is_remote else Path(trainer.default_root_dir).resolve()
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
