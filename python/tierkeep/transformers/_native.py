"""The Trainer's own checkpoints as the native steps of a job. It often keeps older steps than a
run, so `rollback_to` may use one of them too.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from typing import Any

from tierkeep._base._facts import resumable
from tierkeep._job import edits
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.job import Job
from tierkeep._job.native import RollbackPoint, of_first_rank
from tierkeep._job.patches import wrapped
from tierkeep._run._rollback import Rollback
from tierkeep._tierkeep import Found
from tierkeep.accelerate._common import first_shard, own
from tierkeep.errors import TierkeepError
from tierkeep.transformers._compat import LOAD_OPTIMIZER
from tierkeep.transformers._own_checkpoints import Log, OwnCheckpoints

logger = logging.getLogger("tierkeep")

#: The options of an optimizer that come from `TrainingArguments`, and that training leaves as is.
_OF_ARGUMENTS = frozenset({"weight_decay", "betas", "eps"})


class TrainerSteps:
    """The checkpoints in `output_dir`, as the first rank sees them.

    Args:
        places: `output_dir`, and the run.
        may_resume: False if only a step that `rollback_to` names may be loaded from them.
        is_usable: whether the job may resume from a folder that `rollback_to` does not name.
    """

    def __init__(
        self,
        ckpt: Checkpointer,
        job: Job,
        places: tuple[str, str | os.PathLike[str]],
        request: Rollback | None,
        may_resume: bool,
        is_usable: Callable[[str], bool],
    ) -> None:
        self._ckpt, self._job, self._places = ckpt, job, places
        self._may_resume, self._is_usable = may_resume, is_usable
        self._back: RollbackPoint | None = None
        #: The rollback that new checkpoints are marked with.
        self.label = None if request is None else str(request)
        #: The run's newest step with its log, which a checkpoint must continue.
        self.ours: tuple[int, Log] = 0, []
        #: The step of `rollback_to` and its folder, if only the Trainer has it.
        self._requested: tuple[int, str] | None = None
        #: The folder that `newest` has chosen.
        self.path: str | None = None
        #: Whether that folder has the step of `rollback_to`.
        self.is_requested = False

    def _own(self) -> OwnCheckpoints:
        return OwnCheckpoints(*self._places, self.label)

    def look_for(self, request: Rollback, named: str | None) -> Rollback:
        """Returns the request for `find`. `named` is a further folder. All ranks call this."""
        ckpt = self._ckpt
        step = request.step

        def choose(_: object) -> str | None:
            folder = self._own().at(step, named)
            if folder is not None:
                with contextlib.suppress(TierkeepError):  # The resume deals with a silent tier.
                    if any(info.step == step for info in resumable(ckpt.steps())):
                        return None
            return folder

        self._job.reader()  # The ranks set up their nodes together.
        folder = self._job.decide(None, choose)
        if folder is not None:
            self._requested = step, folder
        return request._replace(is_native=folder is not None)

    def abandon_after(self, back: RollbackPoint) -> list[int]:
        self._back = back
        if back.label is not None:
            self.label = back.label
            self._own().move_aside_after(back.step)
        self._own().abandon_after(back.step)
        return []

    def newest(self, has_changed: bool) -> int | None:
        self.path = of_first_rank(self._ckpt, self._continuing() if self._ckpt.rank == 0 else None)
        if self.path is not None:
            return int(self.path.rpartition("-")[2])
        if self._requested is None or not self._job.facts.goes_back:
            return None
        step, self.path = self._requested
        self.is_requested = True
        return step

    def _continuing(self) -> str | None:
        if not self._may_resume:
            return None
        if self._back is None:
            return self._own().newest(*self.ours, self._is_usable)
        if self._back.label is None:
            return None
        return self._own().since_rollback(*self.ours, self._is_usable)


def apply_changes(
    trainer: Any,
    job: Job,
    found: Found | None,
    applies: bool | None,
    undo: contextlib.ExitStack,
) -> None:
    """Applies the script's edits when the Trainer loads a checkpoint of its own. That has no record
    of the settings, but `found` has the one of the run that it continues.
    """
    first = None if found is None else first_shard(job, found)

    def around(load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        state = {"optimizer": own(trainer.optimizer), "scheduler": trainer.lr_scheduler}
        edits.before_native_load(job, state)
        load(*args, **kwargs)
        edits.after_native_load(job, state, first, applies, _OF_ARGUMENTS)

    if not trainer.is_deepspeed_enabled:
        undo.enter_context(wrapped(trainer, LOAD_OPTIMIZER, around))
    elif applies and trainer.is_world_process_zero():
        logger.warning("only the Trainer's checkpoint has this step, so its learning rate applies")
