"""`Trainer.train` of Transformers under `tierkeep run`."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tierkeep._base._advice import WayIn
from tierkeep._base._notes import add_note
from tierkeep._job import edits, launcher
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError
from tierkeep.transformers._callback import CheckpointCallback
from tierkeep.transformers._own_checkpoints import OwnCheckpoints, step_of
from tierkeep.transformers._results import ResultsCallback, beside_own


class AttachedCallback(ResultsCallback):
    """The callback that `tierkeep run` adds."""

    _way_in = WayIn.ATTACHED

    def __init__(self, trainer: Any) -> None:
        super().__init__(**launcher.options(trainer.model))

    def resume_path(self, trainer: Any, requested: Any) -> Any:
        """What replaces the script's `resume_from_checkpoint`."""
        # Unless the script resumes from them, those checkpoints may be another experiment's.
        named = None if _wants_newest(trainer, requested) else os.fspath(requested)
        self._own_steps = bool(requested), named
        path = self.newest(trainer, rollback_to=launcher.rollback_to())
        job, found = self._start.job, self._start.found
        origin = path and f"step {step_of(path)}"
        if named is not None and found is not None:
            self._skip(trainer, named, path, found)
        elif named is not None:
            # Tools name the last folder in `output_dir` by themselves.
            if not (job.facts.goes_back and (path is not None or _is_own(trainer, named))):
                path, origin = requested, named
            edits.begin_with(job, named)
        if trainer.is_world_process_zero():
            launcher.announce(type(trainer).__name__, origin)
        return path

    def _skip(self, trainer: Any, named: str, path: str | None, found: Found) -> None:
        """Raises if the script asks for another checkpoint than `path`, for the first time."""
        job = self._start.job

        def is_newest() -> bool:
            is_own = _is_own(trainer, named)
            if (is_own and job.facts.goes_back) or named == path:
                return True
            beside = OwnCheckpoints(str(Path(named).parent), self._start.destination)
            return beside.is_newest(named, found.step, is_in_output_dir=is_own)

        try:
            edits.skip_source(job, "resume_from_checkpoint", named, found, is_newest)
        except InvalidError as error:
            if 0 < (step := step_of(named) or 0) < found.step:
                add_note(error, f"To go back to it, use `tierkeep run --rollback-to {step}`")
            raise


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
    """Calls `original` with the callback."""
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
        return original(trainer, path, *args, **kwargs)
