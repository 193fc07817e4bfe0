"""`Start`: one call of the Trainer's `train`, and the checkpoint that it resumes from.

Only the Trainer can skip the epochs and batches that are done. It reads them from the file
`trainer_state.json` in a directory. So `choose` makes a directory with only this file, where the
Trainer finds its epoch, step, log, best metric and callbacks as usual. At the beginning of the
training, each rank restores everything large from RAM, straight into its live tensors. (A directory
in Hugging Face's layout would need one more write and read of the state, and a gather if it is
sharded.) The Trainer must not look for weights in this directory, so its method
`_load_from_checkpoint` is replaced for this one path. If a later Trainer does not have it, the path
causes an error, and the Trainer does not continue with wrong weights. (Early stopping keeps its
count. Other callbacks need `restore_callback_states_from_checkpoint=True`, as in any resume.)

No collective is called, except for the files of a subclass. All ranks learn through the store of
the process group which of the Trainer's own checkpoints the first rank sees. `choose` begins the
attempt, because nodes with directories of their own know only then which checkpoints of the run are
complete. All ranks follow this one decision.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from transformers import Trainer

from tierkeep._base._advice import WayIn
from tierkeep._base.settings._checks import flag
from tierkeep._job import best_model, edits, launcher, signals
from tierkeep._job.decisions import Origin
from tierkeep._job.experiment import Experiment
from tierkeep._job.job import Job
from tierkeep._job.native import of_first_rank
from tierkeep._job.patches import end_with, wrapped
from tierkeep._restore._request import Request
from tierkeep._run.checks.base import Framework
from tierkeep._state._trainer_log import rows_of
from tierkeep._tierkeep import Found
from tierkeep.accelerate import _common
from tierkeep.accelerate._common import State
from tierkeep.errors import InvalidError
from tierkeep.transformers import _best, _files, _loop, _native, _own_weights
from tierkeep.transformers._compat import LOAD_MODEL, LOOP, SAVE, expecting_lost, planning_resume
from tierkeep.transformers._ending import Ending
from tierkeep.transformers._own_checkpoints import OwnCheckpoints, omission_of

logger = logging.getLogger("tierkeep")


class Asked(NamedTuple):
    """The arguments of `newest` that choose the checkpoint."""

    step: int | None
    attempt: int | None
    rollback: bool
    rollback_to: int | str | None
    accept_older: bool | None
    #: Whether the Trainer's own checkpoints count.
    uses_output_dir: bool
    #: A checkpoint of the Trainer that `rollback_to` may use, beside those in `output_dir`.
    named: str | None


class Start:
    """Opens the run, and patches the Trainer until `patches` closes.

    Args:
        options: the arguments of the Checkpointer.
        how: the arguments of `newest` that say how to fill the state.
        around_save: replaces the Trainer's method that writes a checkpoint.
    """

    def __init__(
        self,
        trainer: Trainer,
        options: Mapping[str, Any],
        how: Request,
        way_in: WayIn,
        stop: signals.Stop,
        around_save: Callable[..., Any],
    ) -> None:
        self.trainer, self.options, self.how, self.stop = trainer, options, how, stop
        self.destination = options["destination"]
        # `tierkeep run` attaches to `Trainer.train`, below any subclass.
        self.subclass = _files.SubclassFiles(trainer, way_in is not WayIn.ATTACHED)
        self.ending = Ending(trainer)
        #: Whether the best checkpoint is kept even if the Trainer does not load it.
        self.best_is_result = launcher.is_run(self.destination)
        metric = _best.metric_of(trainer.args, self.best_is_result)
        mode = "max" if trainer.args.greater_is_better else "min"
        self.ckpt = best_model.open_run(options, metric, mode)
        framework = _framework(trainer, self.subclass.are_needed)
        self.job = Job(self.ckpt, way_in, framework=framework, stop=stop)
        #: The run's newest checkpoint, which all ranks have agreed on.
        self.found: Found | None = None
        self.evaluations = _best.Evaluations()
        #: The Trainer's best checkpoint, if it was gone when this training began.
        self.lost: str | None = None
        #: The rollback that the Trainer's new checkpoints are marked with.
        self.label: str | None = None
        self.has_steps_left = True
        #: Also removes the folder from which the Trainer resumes.
        self.patches = contextlib.ExitStack()
        end_with(self.job.changes, self.patches)
        self.wrap(trainer, LOAD_MODEL, functools.partial(_own_weights.converting, trainer))
        self.wrap(trainer, SAVE, around_save)
        if self.subclass.are_needed:
            self.wrap(trainer, SAVE, self.subclass.around_own_save)
        self.wrap(trainer, LOOP, functools.partial(signals.releasing_ctrl_c, self.job))
        self.patches.enter_context(
            planning_resume(trainer, self._is_finished, _loop.stream_position)
        )

    def wrap(self, owner: Any, name: str, around: Callable[..., Any]) -> None:
        """Replaces a method until the training ends."""
        self.patches.enter_context(wrapped(owner, name, around))

    @property
    def step(self) -> int:
        """The step of `found`."""
        return 0 if self.found is None else self.found.step

    @property
    def is_cut_short(self) -> bool:
        """Whether the training would have continued without a signal."""
        return self.stop.has_happened and self.ending.will_continue(is_signalled=True)

    def choose(self, asked: Asked, experiment: Experiment) -> str | None:
        """Returns the path for `resume_from_checkpoint`."""
        job, args, how = self.job, self.trainer.args, self.how
        request = job.rollback(asked.rollback_to)
        may_resume = asked.uses_output_dir and asked.step is None
        places = args.output_dir, self.destination
        native = _native.TrainerSteps(self.ckpt, job, places, request, may_resume, self._is_usable)
        if request is not None:
            request = native.look_for(request, asked.named)
        self.found = found = job.find(
            asked.step,
            asked.attempt,
            rollback=asked.rollback,
            accept_older=asked.accept_older,
            rollback_to=request,
            may_branch=True,
        )
        settings = self.ckpt.settings  # The run may have added its own.
        self.evaluations = _best.Evaluations(settings["metric"], settings["is_best_default"])
        experiment.compare(job, (args.max_steps, float(args.num_train_epochs)), how, found)
        only: State = {"trainer": {"state": {}}}
        if found is not None:
            job.fill_part(found, only, ["trainer/state/*"])
        fields = only["trainer"]["state"]
        fields["log_history"] = rows_of(fields.get("log_history", []))
        if (parent := job.facts.parent) is not None:
            self._leave_parent(parent, fields)
        native.ours = self.step, fields["log_history"]
        starts_over = bool(flag(asked.rollback) or flag(self.options.get("fresh")))
        start = job.choose(found, native, request=request, starts_over=starts_over)
        self.label = native.label
        if start.origin is Origin.NATIVE:
            assert native.path is not None
            self._resume_natively(native.path, start.step, native.is_requested)
            return self._look_for_best(native.path)
        if found is None:
            return None
        self.ending.restore_patience(fields["stateful_callbacks"])
        shards = _common.first_shard(job, found), found
        folder = self.subclass.resume_folder(shards, fields, how.expects_other_model)
        return self._look_for_best(self.patches.enter_context(folder))

    def _leave_parent(self, parent: str, fields: State) -> None:
        """A branch has its own files and its own best model, so that it can outlive its parent."""
        folder = self.trainer.args.output_dir
        is_shared = self.ckpt.rank == 0 and OwnCheckpoints(folder, parent).has_any()
        if of_first_rank(self.ckpt, is_shared):
            raise InvalidError(
                f"{folder} has the Trainer's checkpoints of {parent}, which this branch would "
                "overwrite and delete: give the branch an output_dir of its own"
            )
        best = fields.keys() & {"best_metric", "best_model_checkpoint", "best_global_step"}
        if fields.get("best_model_checkpoint"):
            edits.leave_best(self.job)
        fields.update(dict.fromkeys(best))

    def _resume_natively(self, path: str, step: int, is_requested: bool) -> None:
        if self.ckpt.rank == 0 and (omission := omission_of(path)):
            logger.warning(
                "the job resumes from %s, because the run does not have that step. The "
                "Trainer does not save %s, so training may differ from an uninterrupted one",
                *(path, " or ".join(omission.parts)),
            )
        # A rollback gives up the saved state anyway. A run without checkpoints has no record of
        # the settings, so only the loaded ones can show an edit.
        applies = self.how.apply_changes
        if applies is None and (is_requested or self.found is None):
            applies = True
        _native.apply_changes(self.trainer, self.job, self.found, applies, self.patches)
        self.subclass.was_written(step)

    def _is_usable(self, folder: str) -> bool:
        """Whether a checkpoint of the Trainer may take the place of an older step of the run."""
        omission = omission_of(folder)
        if self.found is None:  # Step 0 is the only alternative.
            return omission is None or not omission.is_first
        if omission is not None:
            return False
        # A job without tierkeep may have written the folder, and has not marked it.
        if not self.subclass.are_needed and _common.has_more_than_native(self.found):
            return False
        return self.subclass.loads_model or _own_weights.fills_model(self.trainer, folder)

    def _look_for_best(self, path: str) -> str:
        if self.trainer.args.load_best_model_at_end or self.best_is_result:
            lost = _best.lost_checkpoint(path) if self.ckpt.rank == 0 else None
            self.lost = of_first_rank(self.ckpt, lost)
        if self.lost:
            self.patches.enter_context(expecting_lost(self.lost))
        return path

    def _is_finished(self, path: str, max_steps: int) -> bool:
        """The first rank decides, because a callback may have set its attribute only there."""
        self.has_steps_left = not of_first_rank(self.ckpt, self.ending.is_finished(path, max_steps))
        return not self.has_steps_left


def _framework(trainer: Trainer, has_own_files: bool) -> Framework:
    known = weakref.proxy(trainer)  # It refers to the Checkpointer, which must be collectable.

    def saves() -> list[Any] | None:
        return None if has_own_files else [known.optimizer, known.lr_scheduler]

    return Framework(
        "In a subclass of the Trainer, save {} in _save_optimizer_and_scheduler, and load the file "
        "in _load_optimizer_and_scheduler",
        saves,
        is_trainer=True,
    )
