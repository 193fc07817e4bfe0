"""`CheckpointCallback`: translates the events of the Trainer for a `Job`.

How a run resumes: only the Trainer can skip the epochs and batches that are done. It reads them
from the file `trainer_state.json` in a directory. So `newest` makes a directory with only this
file, where the Trainer finds its epoch, step, log, best metric and callbacks as usual. At the
beginning of the training, each rank restores everything large from RAM, straight into its live
tensors. (A directory in Hugging Face's layout would need one more write and read of the state, and
a gather if it is sharded.) The Trainer must not look for weights in this directory, so its method
`_load_from_checkpoint` is replaced for this one path. If a later Trainer does not have it, the path
causes an error, and the Trainer does not continue with wrong weights. (Early stopping keeps its
count. Other callbacks need `restore_callback_states_from_checkpoint=True`, as in any resume.)

When a save is taken: at the beginning of the next step, not at the end of its own step. In between,
the Trainer logs, evaluates, finds the best metric, and draws random numbers for this. A resumed run
gets its random numbers back at the same point. It gets those from the beginning of the epoch back
where the Trainer draws the order of the rows. So the run resumes bit for bit, with one exception:
if rows are made with random numbers of the process itself, one or two of them were fetched before
the save, as in the Trainer's own resume.

No collective is called, except for the files of a subclass. At the start, all ranks learn through
the store of the process group which of the Trainer's own checkpoints the first rank sees. `newest`
begins the attempt, because nodes with directories of their own know only then which checkpoints of
the run are complete. All ranks follow this one decision.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Literal

import transformers.trainer
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from tierkeep._base._advice import WayIn
from tierkeep._base.settings._checks import flag
from tierkeep._job import arguments, best_model, job, launcher, overrides, unfinished
from tierkeep._job.carried_files import FILES
from tierkeep._job.checkpointer import Checkpointer, driver
from tierkeep._job.decisions import Action, Origin
from tierkeep._job.edits import Effect
from tierkeep._job.experiment import Experiment
from tierkeep._job.loaders.of_accelerate import Order
from tierkeep._job.patches import end_with, replaced, wrapped
from tierkeep._restore._differences import Strict
from tierkeep._restore._rename import Rename
from tierkeep._run import _new_settings, _rollback
from tierkeep._state import _markers, _missing
from tierkeep._state._script import split_record
from tierkeep._state._trainer_log import Log, rows_of
from tierkeep._tierkeep import Found
from tierkeep.accelerate import _common
from tierkeep.accelerate._common import RankState, State
from tierkeep.accelerate._compat import keep_epoch_when_skipping
from tierkeep.errors import InvalidError
from tierkeep.transformers import _best, _files, _loop, _native, _own_weights
from tierkeep.transformers._compat import (
    LOAD_BEST,
    LOAD_MODEL,
    LOOP,
    SAVE,
    RunningLoss,
    check_trainer,
    expecting_lost,
    planning_resume,
    put_sums_back,
)
from tierkeep.transformers._ending import Ending
from tierkeep.transformers._omitted import Omitted
from tierkeep.transformers._own_checkpoints import Omission, OwnCheckpoints, omission_of
from tierkeep.transformers._reference import Reference

logger = logging.getLogger("tierkeep")


class CheckpointCallback(TrainerCallback):  # type: ignore[misc]
    """Saves the Trainer's full training state at the interval `every`. Training waits only while
    the state is copied to RAM.

    The saved state consists of the model, the optimizer, the scheduler, the gradient scaler, and
    each rank's random number generators. It also has the `TrainerState` with the state of stateful
    callbacks, the seed that determines the order of the data, and the running sums that the Trainer
    has not logged yet, such as the loss.

    If all ranks have the same model (DistributedDataParallel), only the first rank saves it, as the
    Trainer itself does. If the model is sharded (FSDP2, DeepSpeed), every rank saves its own part.

    Some subclasses of the Trainer add their own files to a checkpoint. To get these files, tierkeep
    makes such a subclass write one of its usual checkpoints at each save. Training then waits for
    that write, as well as for the copy to RAM.

    After SIGTERM or Ctrl-C, all ranks save the same step and stop within seconds, regardless of
    `every`, and `train` returns. The model is only partly trained at that point, so tierkeep exits
    before the script can write it as the final model: with the code 143, or 130 after Ctrl-C. To
    handle the stop in your script instead, read the property `stopped` after `train`.

    If the script calls `train` again with the same callback after such a stop, training continues
    until a new signal arrives.

    If you start a finished job again, it does not train. A job is finished if it has reached its
    limit of steps or epochs, or if `EarlyStoppingCallback` has stopped it. After any other stop,
    the next start continues training. If your own callback stops training for good, let it set
    `self.tierkeep_finished = True` to mark the job as finished. If you have changed the training
    arguments of a finished job, `train` raises `MismatchError`.

    If you pass `keep_best`, the callback also saves a checkpoint after each evaluation, and records
    the evaluation's metric in it.

    If you set the Trainer's `load_best_model_at_end`, this callback's option `keep_best` defaults
    to 1, so tierkeep keeps its checkpoint of the best step. If the best model is missing from
    `output_dir` at the end of training, it is loaded from that checkpoint.

    If you pass `fresh=True`, training ignores the run's checkpoints, and starts at step 0. To start
    from one of the Trainer's own checkpoints instead, also pass that checkpoint to `train` as
    `resume_from_checkpoint`.

    With `capture="overlap"`, a save copies the state in the background, and the parameters must not
    change until the copy is done. The optimizer therefore waits for the copy before it steps. The
    Trainer also waits at the end of each epoch, because it may load other weights next, as it does
    for `load_best_model_at_end`.

    Your own callbacks do not wait for the copy that `capture="overlap"` makes. If one of them
    changes parameters in place between the beginning of a step and the optimizer's update, it must
    first call `keeper.ckpt.fence()`, which waits until the copy is done.

    Args:
        destination, every, options: These are passed to `tierkeep.Checkpointer`. That
            `Checkpointer` is available as `keeper.ckpt` from the time you call `keeper.newest`
            until training ends.
        trainable_only: If True, frozen parameters are left out of the checkpoints, as described for
            `tierkeep.torch.training_state`. With PEFT, this means that the adapters are saved
            without the base model.
    """

    #: Whether the best checkpoint is kept even if the Trainer does not load it.
    _best_is_result = False
    #: Whether `newest` considers the Trainer's own checkpoints.
    _uses_output_dir = True
    #: Whether the `train` of a subclass sees the result of `newest`.
    _train_gets_path = True
    #: A checkpoint of the Trainer that `rollback_to` may use, beside those in `output_dir`.
    _named: str | None = None
    _rollback_to: str | None = None
    _has_steps_left = True
    #: Whether `tierkeep run` has added this callback. It then says what the job resumes from.
    _is_attached = False
    _way_in = WayIn.TRAINER

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        every: int | Literal["auto"] | None = None,
        trainable_only: bool = False,
        **options: Any,
    ) -> None:
        self.ckpt: Checkpointer | None = None
        self._job: job.Job | None = None
        self._stopped = False
        #: How the process should exit if `_stopped`.
        self._exit_code = job.TERMINATED
        self._open: dict[str, Any] = {"destination": destination, "every": every, **options}
        self._trainable_only = trainable_only
        self._log = Log()
        self._ending: Ending | None = None
        self._evaluations = _best.Evaluations()
        #: The Trainer's best checkpoint, if it was gone when this training began.
        self._lost: str | None = None
        #: The newest step that the schedule has chosen.
        self._scheduled: int | None = None
        self._trainer: Trainer | None = None
        self._experiment: Experiment | None = None
        self._held: RankState | None = None
        self._how: State = {}
        self._subclass: _files.SubclassFiles | None = None
        self._rng, self._epoch_rng = _loop.Numbers(), _loop.Numbers()
        #: The run's newest checkpoint, which all ranks have agreed on.
        self._found: Found | None = None
        #: Whether random numbers are still to be put back: at the beginning of the first epoch,
        #: and of its first step.
        self._resumes = False
        #: This training saves only later steps.
        self._begun_at = 0
        self._epoch_ended_at: int | None = None
        #: Between two epochs: whether the newest step is not saved yet.
        self._unsaved = False
        #: Removes the folder from which the Trainer resumes, and our changes to the Trainer.
        self._cleanup = contextlib.ExitStack()

    @property
    def stopped(self) -> bool:
        """Whether a signal such as SIGTERM has ended the training early.

        `train` returns normally after such a stop, so the script could mistake the partly trained
        model for the final one. tierkeep therefore exits with an error code as soon as the script
        tries to write the model, or else when the script ends. If your script reads this property
        after `train`, tierkeep does not intervene, and the script must handle the stop itself.
        """
        unfinished.acknowledge()
        return self._stopped

    @stopped.setter
    def stopped(self, value: bool) -> None:
        self._stopped = value

    def newest(
        self,
        trainer: Trainer,
        *,
        step: int | None = None,
        attempt: int | None = None,
        rollback: bool = False,
        rollback_to: int | str | None = None,
        accept_older: bool | None = None,
        strict: Strict = True,
        exclude: Iterable[str] | None = None,
        rename: Rename | None = None,
        cast: bool = False,
        grow: Iterable[str] = (),
        apply_changes: bool | None = None,
    ) -> str | None:
        """Finds the checkpoint to resume from, and returns the value that you pass to `train` as
        `resume_from_checkpoint`. That is a path, or None if there is nothing to resume from. Call
        this method on all ranks, before `train`.

        The Trainer may also have written checkpoints of its own to `output_dir`. If one of those is
        complete and newer than tierkeep's newest checkpoint, this method chooses it.

        This method ignores checkpoints that another experiment has left in `output_dir`. It treats
        a checkpoint as another experiment's if it was written during a different tierkeep run, or
        if its logged losses differ from this run's.

        The keyword arguments mean the same as in `Checkpointer.restore`. Two of them, `rollback_to`
        and `apply_changes`, also work with the Trainer's own checkpoints. The others apply only to
        tierkeep's checkpoints.

        Raises:
            InvalidError: The Trainer uses FSDP1 or `auto_find_batch_size`. tierkeep supports
                neither here.
            MismatchError: The run belongs to another model.
        """
        unfinished.will_train(os.fspath(self._open["destination"]))
        _common.check(trainer.accelerator)
        check_trainer(trainer)
        if trainer.args.auto_find_batch_size:
            raise InvalidError(
                "auto_find_batch_size restarts training several times, which tierkeep does not "
                "support: find the size first, then set per_device_train_batch_size"
            )
        if self.ckpt is not None:
            self.ckpt.close()
        self._cleanup.close()
        self._cleanup = contextlib.ExitStack()
        if self._experiment is None or trainer is not self._trainer:
            self._experiment = _experiment_of(trainer)
        self._trainer, self._held = trainer, None
        self._how.update(exclude=exclude, strict=strict, rename=rename, cast=cast, grow=grow)
        applies = self._how["apply_changes"] = _new_settings.requested(apply_changes)
        self._subclass = _files.SubclassFiles(trainer, self._train_gets_path)
        converting = functools.partial(_own_weights.converting, trainer)
        self._cleanup.enter_context(wrapped(trainer, LOAD_MODEL, converting))
        self._cleanup.enter_context(wrapped(trainer, SAVE, self._around_own_save))
        if self._subclass.are_needed:
            around = self._subclass.around_own_save
            self._cleanup.enter_context(wrapped(trainer, SAVE, around))
        if self._stopped:
            job.train_again()
        self._resumes = self._unsaved = self._stopped = False
        if self not in trainer.callback_handler.callbacks:
            trainer.add_callback(self)
        self._ending = Ending(trainer)
        self._cleanup.enter_context(
            planning_resume(trainer, self._is_finished, _loop.stream_position)
        )
        args, self._scheduled, self._lost = trainer.args, None, None
        self._best_is_result = launcher.is_launched() and launcher.is_run(self._open["destination"])
        self.ckpt = ckpt = best_model.open_run(
            self._open,
            _best.metric_of(args, self._best_is_result),
            "max" if args.greater_is_better else "min",
        )
        self._job = job.Job(ckpt, driver(ckpt), has_default_signals=self._is_attached)
        self._cleanup.enter_context(wrapped(trainer, LOOP, functools.partial(_train, self._job)))
        driver(ckpt).advisor.way_in = self._way_in
        end_with(driver(ckpt).changes, self._cleanup)
        request = _rollback.parse(rollback_to)
        may_resume = self._uses_output_dir and step is None
        run = self._open["destination"]
        native = _native.TrainerSteps(
            ckpt, args.output_dir, run, request, may_resume, self._is_usable
        )
        if request is not None:
            request = native.look_for(request, self._named)
        # This node's directory may lack checkpoints, so use the common decision of all ranks.
        self._found = found = driver(ckpt).find(
            step,
            attempt,
            rollback=flag(rollback),
            accept_older=flag(accept_older),
            rollback_to=request,
        )
        settings = ckpt.settings  # The run may have added its own.
        self._evaluations = _best.Evaluations(settings["metric"], settings["is_best_default"])
        record = None if found is None else split_record(found.tree)[1]
        limit = args.max_steps, float(args.num_train_epochs)
        self._experiment.compare(driver(ckpt), record, limit, self._how)
        only: State = {"trainer": {"state": {}}}
        if found is not None:
            driver(ckpt).fill_part(found, only, ["trainer/state/*"])
        fields = only["trainer"]["state"]
        fields["log_history"] = rows_of(fields.get("log_history", []))
        native.ours = _step_of(found), fields["log_history"]
        starts_over = bool(flag(rollback) or flag(self._open.get("fresh")))
        ours = None if found is None else found.step
        start = self._job.begin(ours, native, request=request, starts_over=starts_over)
        self._rollback_to = native.label
        if start.origin is Origin.NATIVE:
            assert native.path is not None
            if ckpt.rank == 0 and (omission := omission_of(native.path)):
                logger.warning(
                    "the job resumes from %s, because the run does not have that step. The "
                    "Trainer does not save %s, so training may differ from an uninterrupted one",
                    *(native.path, " or ".join(omission.parts)),
                )
            # A rollback gives up the saved state anyway. A run without checkpoints has no record of
            # the settings, so only the loaded ones can show an edit.
            if applies is None and (native.is_requested or found is None):
                applies = True
            _native.apply_changes(trainer, ckpt, found, applies, self._cleanup)
            self._subclass.was_written(start.step)
            return self._resume_from(native.path)
        if found is None:
            return None
        self._ending.restore_patience(fields["stateful_callbacks"])
        is_changed = bool(exclude or rename or grow) or strict is not True
        shards = _common.first_shard(ckpt, found), found
        folder = self._subclass.resume_folder(shards, fields, is_changed)
        return self._resume_from(self._cleanup.enter_context(folder))

    def _is_usable(self, folder: str) -> bool:
        """Whether a checkpoint of the Trainer may take the place of an older step of the run."""
        assert self._subclass is not None
        omission = omission_of(folder)
        if self._found is None:  # Step 0 is the only alternative.
            return omission is None or not omission.is_first
        if omission is not None:
            return False
        # A job without tierkeep may have written the folder, and has not marked it.
        if not self._subclass.are_needed and _common.has_more_than_native(self._found):
            return False
        return self._subclass.loads_model or _own_weights.fills_model(self._trainer, folder)

    def _around_own_save(self, save: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """If the Trainer's checkpoint will be incomplete, marks it, and saves the same step."""
        if self._held is not None and self._trainer is not None:
            state = self._trainer.state
            if parts := self._omitted.parts():
                self._scheduled = state.global_step
            if state.is_world_process_zero:
                is_first = not (self._begun_at or driver(self._held.ckpt).script.has_saved)
                omission = Omission(parts, is_first) if parts else None
                own = OwnCheckpoints(self._trainer.args.output_dir, self._open["destination"])
                own.will_write(state.global_step, omission)
        return save(*args, **more)

    def _resume_from(self, path: str) -> str:
        assert self.ckpt is not None and self._trainer is not None
        if self._trainer.args.load_best_model_at_end or self._best_is_result:
            lost = _best.lost_checkpoint(path) if self.ckpt.rank == 0 else None
            self._lost = job.of_first_rank(self.ckpt, lost)
        if self._lost:
            self._cleanup.enter_context(expecting_lost(self._lost))
        return path

    def _is_finished(self, path: str, max_steps: int) -> bool:
        """The first rank decides, because a callback may have set its attribute only there."""
        assert self.ckpt is not None and self._ending is not None
        is_finished = bool(job.of_first_rank(self.ckpt, self._ending.is_finished(path, max_steps)))
        self._has_steps_left = not is_finished
        return is_finished

    # -- events of the Trainer ---------------------------------------------------------------

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: Any = None,
        optimizer: Any = None,
        lr_scheduler: Any = None,
        train_dataloader: Any = None,
        **more: Any,
    ) -> None:
        """Restores the state, because the Trainer has now created and wrapped everything."""
        ckpt, trainer = self.ckpt, self._trainer
        if ckpt is None or trainer is None:
            raise InvalidError(
                "the keeper does not know the Trainer: call "
                "trainer.train(resume_from_checkpoint=keeper.newest(trainer))"
            )
        if self._held is not None:
            raise InvalidError(
                "the keeper still belongs to a train() call that did not end: call "
                "keeper.newest(trainer) once for each call of train"
            )
        found = self._found
        # If the training begins at a later step, the Trainer has loaded a checkpoint of its own.
        if state.global_step < _step_of(found):
            raise InvalidError(
                f"the training begins at step {state.global_step}, the run has step "
                f"{_step_of(found)}: call "
                "trainer.train(resume_from_checkpoint=keeper.newest(trainer)). To start over, "
                "pass rollback_to=0 to newest"
            )
        assert self._job is not None
        self._job.listen()
        self._job.take_ctrl_c()
        if self._has_steps_left and not self._is_attached:
            self._job.report_start(state.global_step)
        self._begun_at = state.global_step
        self._epoch_ended_at = state.global_step if args.save_strategy == "epoch" else None
        if state.global_step and args.eval_on_start:  # It would count for early stopping.
            self._cleanup.enter_context(replaced(args, eval_on_start=False))
        self._log.stored(state.log_history)  # So the first save encodes only new rows, too.
        self._loss = RunningLoss(trainer, self._cleanup)
        rest: State = {
            "trainer": _loop.exported(trainer, state, None, self._loss),
            "scheduler": lr_scheduler,
            "order": Order(train_dataloader),
            "rng": self._rng,
            "epoch_rng": self._epoch_rng,
        }
        scaler = getattr(trainer.accelerator, "scaler", None)
        if scaler is not None:
            rest["scaler"] = scaler
        model = trainer.model_wrapped if trainer.is_deepspeed_enabled else model
        trained: dict[int, State] | None = {} if self._trainable_only else None
        internal = ("trainer", "order", "rng", "epoch_rng")
        self._held = _common.of_prepared(ckpt, [model], [optimizer], trained, rest, internal)
        has_own_files = self._subclass is not None and self._subclass.are_needed
        driver(ckpt).missing.framework = _framework(trainer, has_own_files)
        reference = Reference(trainer, self._held, found)
        self._omitted = Omitted(trainer, self._held.big)
        if self._lost and state.global_step and state.best_model_checkpoint is None:
            state.best_model_checkpoint = self._lost  # Newer releases forget a path that is gone.
        self._best = best_model.BestModels(
            ckpt, bool(state.best_model_checkpoint) and not ckpt.rank
        )
        handler = trainer.callback_handler
        self._cleanup.enter_context(wrapped(handler, "on_epoch_end", self._after_epoch_end))
        loaders = overrides.names([trainer] if args.load_best_model_at_end else [], LOAD_BEST)
        hooks = overrides.names(trainer.callback_handler.callbacks, "on_train_end")
        self._end_hooks = job.of_first_rank(ckpt, ", ".join(loaders + hooks))
        load = functools.partial(self._load_best, bool(loaders))
        self._cleanup.enter_context(wrapped(trainer, LOAD_BEST, load))
        keep_epoch_when_skipping(driver(ckpt).changes, transformers.trainer)
        if state.global_step > _step_of(found):
            # The run goes on from the Trainer's checkpoint.
            reference.after_own_checkpoint()
            driver(ckpt).prepare(self._held.saved)
            self._evaluations.resume(state)
            # Only a save shows whether this step has NaN or infinity. After a rollback, it also
            # lets a start without the request continue from here.
            saves_now = found is not None or driver(ckpt).goes_back
            if saves_now:
                self._scheduled = state.global_step
            if self._evaluations.due is not None or saves_now:
                self._begun_at = state.global_step - 1
            self._unsaved = True  # It may be the last step.
            self._report_edits(state)
            return
        if found is not None:
            rest["trainer"]["sums"] = {}  # Takes those that the checkpoint has.
        has_files = found is not None and _markers.at(found.tree, "trainer", FILES)
        skipped = [f"trainer/{FILES}"] if has_files else []
        # The sums of another run must not come with its weights.
        skipped += [*reference.skipped, *(internal if found is None else ())]
        self._held.fill(found, skipped=skipped, **self._how)
        reference.after_restore()
        self._resumes = found is not None
        if found is not None:
            put_sums_back(trainer, rest["trainer"]["sums"], self._loss)
        self._report_edits(state)

    def _report_edits(self, state: TrainerState) -> None:
        assert self.ckpt is not None and self._experiment is not None
        self._experiment.report(
            driver(self.ckpt),
            state.global_step,
            is_finished=not self._has_steps_left,
            is_beyond_limit=state.global_step > state.max_steps,
        )

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Notes the random numbers, or puts them back, because the Trainer is about to
        draw the order of the rows.
        """
        assert self.ckpt is not None
        driver(self.ckpt).script.trainable.end_setup()
        self._unsaved = False
        if self._resumes:
            self._epoch_rng.put_back()
        else:
            self._epoch_rng.note()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Saves the step before if it is due, because all work that belongs to it is done now."""
        assert self.ckpt is not None
        step = state.global_step
        if self._resumes:
            self._rng.put_back()
            self._resumes = False
        elif step > self._begun_at and step in (self._scheduled, self._evaluations.due):
            self._rng.note()
            self._save(state, may_skip=step != self._evaluations.due)

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Waits for the copy of the state. The optimizer would wait in its step, but the gradient
        scaler may skip that step.
        """
        assert self.ckpt is not None
        driver(self.ckpt).wait_for_copy()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Stops the training after this step if the job was asked to stop."""
        assert self._job is not None
        step = state.global_step
        action = self._job.after_step(step, before=step - 1)
        if action is not Action.CONTINUE:
            self._scheduled = step  # `on_step_begin` saves.
        if action is Action.SAVE_AND_STOP:
            self._stopped = control.should_training_stop = True

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Notes the metrics for the save of this step."""
        if self._ending is not None:
            self._ending.has_evaluated = True
        self._evaluations.was_evaluated(state.global_step, more.get("metrics") or {})

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Notes a step that may have become the Trainer's best checkpoint."""
        self._evaluations.was_written(state.global_step)
        if self._subclass is not None:
            self._subclass.was_written(state.global_step)
            if self._subclass.have_failed:
                self._scheduled = state.global_step
        if state.is_world_process_zero:
            OwnCheckpoints(
                args.output_dir, self._open["destination"], self._rollback_to
            ).was_written(state.global_step)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Saves the last step of a job that a signal stops within an epoch."""
        assert self.ckpt is not None
        if self._resumes:  # Data without a length had no batch left.
            self._rng.put_back()
            self._resumes = False
        self._unsaved = state.global_step > self._begun_at
        if self._is_cut_short() and not _is_between_epochs(state):
            # An undisturbed run does none of this here, and it could replace the best model.
            control.should_log = control.should_evaluate = control.should_save = False
            self._save_last(state)
        # Other code may put other weights in place before the next optimizer step, so
        # wait for the copy here.
        self.ckpt.fence()

    def _after_epoch_end(self, callbacks: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Saves the last step if the training ends here, because no next step begins. If the
        Trainer still logs or evaluates, this belongs to the step and may find the best model: then
        `on_log` saves.
        """
        state = args[1]
        stops_within_epoch = args[2].should_training_stop
        assert self._trainer is not None
        control = callbacks(*args, **more)
        self._trainer.control = control  # A callback may return a new one.
        self._epoch_ended_at = None if stops_within_epoch else state.global_step
        has_more = control.should_log or control.should_evaluate or control.should_save
        if control.should_training_stop and not has_more:
            self._save_last(state)
        return control

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: State | None = None,
        **more: Any,
    ) -> None:
        """Saves the last step when the Trainer logs the sums of the whole training. An evaluation
        after an epoch may end the training, and so may the last epoch, without any sign before.
        """
        # Other callbacks remove this key from `logs`, and an evaluation may have a "train_loss".
        if self._unsaved and any("total_flos" in row for row in state.log_history[-1:]):
            self._save_last(state)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Waits until the newest checkpoint is on disk."""
        assert self._job is not None
        ended = self._job
        self.ckpt = self._job = self._held = None
        self._found, self._unsaved = None, False
        self._cleanup.close()
        self._exit_code = ended.end()
        assert self._subclass is not None and self._ending is not None
        self._subclass.end(self._ending.will_continue(self._stopped))
        if self._resumes:  # No step was left.
            self._epoch_rng.put_back()
            self._rng.put_back()
        if self._is_cut_short():
            assert self._trainer is not None
            owners = [self._trainer, *self._trainer.model.modules()]
            ended.guard_unfinished(state.global_step, os.fspath(self._open["destination"]), owners)
        else:
            ended.exit_if_interrupted()

    def _load_best(self, is_own: bool, load: Callable[[], None]) -> None:
        assert self._trainer is not None and self._held is not None
        state, lost = self._trainer.state, self._lost
        self._save_last(state)  # Older releases send no event after the last evaluation.
        load = functools.partial(_own_weights.converting, self._trainer, load)
        if lost and job.of_first_rank(self._held.ckpt, lost == state.best_model_checkpoint):
            _best.load_from_run(self._trainer, self._held, load, is_own)
        else:
            load()

    def _is_cut_short(self) -> bool:
        """Whether the training would have continued without the signal."""
        assert self._ending is not None
        return self._stopped and self._ending.will_continue(is_signalled=True)

    def _save_last(self, state: TrainerState) -> None:
        """Saves the newest step between two epochs, because the next epoch may never begin."""
        if not self._unsaved:
            return
        assert self.ckpt is not None
        self._unsaved = False
        self._rng.note()
        if _is_between_epochs(state) or self._epoch_ended_at == state.global_step:
            # A run that resumes here begins an epoch, and needs random numbers only at the
            # beginning of the epoch.
            self._epoch_rng.note()
            self._rng.forget()
        self._save(state, is_last=True)
        self.ckpt.fence()

    def _save(self, state: TrainerState, is_last: bool = False, may_skip: bool = False) -> None:
        assert self.ckpt is not None and self._held is not None and self._trainer is not None
        log = self._log.stored(state.log_history)
        exported = _loop.exported(self._trainer, state, log, self._loss)
        control = exported["state"]["stateful_callbacks"].get("TrainerControl", {})
        assert self._ending is not None
        control.update(self._ending.entries(is_last, self._stopped))
        control[_loop.EPOCH_ENDED] = self._epoch_ended_at == state.global_step
        control["tierkeep_end_hooks"] = self._end_hooks  # `export` names them.
        if self._subclass is not None and self._subclass.are_needed:
            driver(self.ckpt).begin_stall()
            files = self._subclass.collect()
            if files is None:
                return
            if files:
                exported[FILES] = files
            control[_files.HAS_MODEL] = self._subclass.have_model
        self._held.saved["trainer"] = exported
        metrics = self._evaluations.metrics(state, self._trainer.args.eval_strategy != "no")
        if may_skip:
            driver(self.ckpt).allow_skip()
        _best.save(self._trainer, self._best, self._held.saved, metrics, self._best_is_result)


# -- the Trainer ------------------------------------------------------------------------------


def _train(running: job.Job, loop: Callable[..., Any], /, *args: Any, **more: Any) -> Any:
    """The Trainer has no hook for an exception, after which Ctrl-C must interrupt again."""
    try:
        return loop(*args, **more)
    finally:
        running.release_ctrl_c()


def _experiment_of(trainer: Trainer) -> Experiment:
    given = arguments.of_trainer(trainer.args)
    for name, config in (getattr(trainer.model, "peft_config", None) or {}).items():
        dropout = {"lora_dropout": getattr(config, "lora_dropout", None)}
        given.update(arguments.of_known(dropout, Effect.TRAINING, f"{name}."))
    experiment = Experiment(trainer.model, given)
    experiment.note_data(trainer.train_dataset)
    return experiment


def _framework(trainer: Trainer, has_own_files: bool) -> _missing.Framework:
    known = weakref.proxy(trainer)  # It refers to the Checkpointer, which must be collectable.

    def saves() -> list[Any] | None:
        return None if has_own_files else [known.optimizer, known.lr_scheduler]

    return _missing.Framework(
        "In a subclass of the Trainer, save {} in _save_optimizer_and_scheduler, and load the file "
        "in _load_optimizer_and_scheduler",
        saves,
        is_trainer=True,
    )


def _step_of(found: Found | None) -> int:
    return 0 if found is None else found.step


def _is_between_epochs(state: TrainerState) -> bool:
    return float(state.epoch).is_integer()
