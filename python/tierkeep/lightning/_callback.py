"""`CheckpointCallback`: a `Trainer` saves its whole state, and resumes from the
newest checkpoint.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable
from typing import Any, Literal

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._base.settings import _ignored
from tierkeep._base.settings._checks import names
from tierkeep._job import best_model, decisions, job, unfinished
from tierkeep._job.checkpointer import Checkpointer, driver
from tierkeep._job.decisions import Action, Origin
from tierkeep._job.experiment import Experiment
from tierkeep._job.patches import replaced, wrapped
from tierkeep._job.stop_rules import ATTRIBUTE, StopRules, log_no_step_left
from tierkeep._run import _rollback
from tierkeep._state._rng import Rng
from tierkeep._state.torch import _rates
from tierkeep.errors import InvalidError
from tierkeep.lightning import (
    _best,
    _compat,
    _epoch_start,
    _experiment,
    _host,
    _own_files,
    _repeats,
    _steps,
    _tuner,
)
from tierkeep.lightning._edits import Edits
from tierkeep.lightning._loaders import Loaders
from tierkeep.lightning._state import LightningState, framework_of, state_of, writers_of

_OF_RESTORE = (
    "step", "attempt", "rollback", "accept_older", "strict", "exclude", "rename", "cast", "grow",
    "rollback_to", "apply_changes",
)  # fmt: skip


class CheckpointCallback(_host.Callback):  # type: ignore[misc]
    """Saves the full training state every few steps, and makes `fit` resume from the newest
    checkpoint.

        trainer = Trainer(callbacks=[tierkeep.lightning.CheckpointCallback("/ckpt/gpt", every=50)])
        trainer.fit(model, loader)      # the same line at first and after any failure

    The saved state consists of the model, the optimizers, the schedulers, the precision plugin,
    Lightning's loops, the other callbacks, the datamodule, the positions of the data loaders, the
    metrics logged in the current epoch, and the random number generators. A resumed job ends with
    the same weights as an uninterrupted one, bit for bit, even if it resumes in the middle of an
    epoch.

    At a save, each rank copies its own tensors to RAM, and no tensors are gathered between ranks.
    This is true both for DDPStrategy and for ModelParallelStrategy (FSDP2, tensor parallelism).
    Under DDP, the tensors that are identical on all ranks are stored only once on each node.

    The callback works alongside Lightning's `ModelCheckpoint`. If you do not want Lightning's own
    checkpoints, pass `enable_checkpointing=False` to the `Trainer`.

    The step of a checkpoint is `trainer.global_step`. That counter can grow by more than 1 in a
    batch, for example with several optimizers. If it jumps over a step at which a save is due, the
    callback saves the step that the counter has reached instead. Under manual optimization,
    Lightning does not count an update that bypasses its `step`, such as SAM's `second_step`. The
    callback adds 1 to the step of its checkpoints for each batch that has only such updates.

    The callback saves only between two batches or two epochs, when all the work for the finished
    batch is done: its hooks, its scheduler steps and any validation. A resume therefore neither
    repeats nor skips any of this work.

    If you pass `keep_best`, the callback also saves a checkpoint after each validation, and records
    the validation's metric in it.

    A `ModelCheckpoint` can lose its best or its newest `.ckpt` file, for example if the job moves
    to another node. The resumed job then recreates the file from tierkeep's checkpoint of the same
    step. tierkeep keeps those checkpoints even if you do not pass `keep_best`.

    Once the run has a checkpoint, `fit` resumes from that checkpoint, also if its argument
    `ckpt_path` is the same as before, or is the newest file of this job. If `ckpt_path` names
    another file, `fit` raises an error. To train from that file, also pass `rollback_to=0`.

    If you start a finished job again, it does not train. A job is finished if it has reached
    `max_steps` or `max_epochs`, or if `EarlyStopping` has stopped it. After any other stop, the
    next start continues training. If your own callback or module stops training for good, let it
    set `self.tierkeep_finished = True` to mark the job as finished.

    A resume respects the module's `strict_loading`, and the changes that your `on_load_checkpoint`
    hook makes to the checkpoint. However, tierkeep compares the tensors' names and shapes before
    that hook runs, so the hook cannot fix a mismatch. If names or shapes have changed, pass
    `rename` or `exclude` to this callback.

    The training loaders return to their positions as they do under `Checkpointer.loop`. A stream
    without a state reads the earlier batches of the interrupted epoch again to get there. To save
    that time, give the stream a state, and load it with torchdata's `StatefulDataLoader`.

    Gradients are not saved. Under manual optimization, a scheduled save or a stop therefore waits
    until the optimizers have used their gradients, as it does under `Checkpointer.loop`.

    After SIGTERM or Ctrl-C, all ranks save the same step and stop, and `fit` returns. tierkeep then
    exits before the script can write the partly trained model: with the code 143, or 130 after
    Ctrl-C. To handle the stop in your script instead, read the property `stopped` after `fit`.

    Under Slurm, Lightning requeues the job when it gets a certain signal, SIGUSR1 by default.
    tierkeep does not interfere with that, and saves at the SIGTERM that follows. If you want the
    job to save and stop on the first signal instead, list it in the option `stop_signals`.

    Args:
        destination: The run's directory or bucket URL, as for `tierkeep.Checkpointer`.
        every: The number of optimizer steps between two saves, or `"auto"` to let tierkeep choose.
        stop_on_sigterm: False means the same as `stop_signals=[]`: Lightning handles all signals,
            so SIGTERM makes the process exit with 143 at once, without a last save.
        trainable_only: If True, frozen parameters are left out of the checkpoints, as described for
            `tierkeep.torch.training_state`.
        options: The keyword arguments `strict`, `exclude`, `rename`, `cast`, `grow`, `step`,
            `attempt`, `rollback`, `rollback_to`, `accept_older` and `apply_changes` are passed to
            `Checkpointer.restore`. All others are passed to `tierkeep.Checkpointer`.

    Raises (when you call `fit`):
        InvalidError: The Trainer uses FSDPStrategy, DeepSpeedStrategy or XLA, none of which is
            supported.
        MismatchError: The checkpoint does not match this model, or you have changed the settings
            or the data of a finished job.
    """

    #: Whether `tierkeep run` has added this callback. It then says what the job resumes from.
    _is_attached = False
    _way_in = WayIn.LIGHTNING

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        every: int | Literal["auto"] | None = None,
        stop_on_sigterm: bool = True,
        trainable_only: bool = False,
        allow_pickle: Iterable[str | type] = (),
        **options: Any,
    ) -> None:
        self._destination = destination
        self._pid = os.getpid()
        self._trainable_only = trainable_only
        self._allow_pickle = frozenset(names(allow_pickle))
        self._how = {name: options.pop(name) for name in _OF_RESTORE if name in options}
        self._options = {"every": every, "allow_pickle": self._allow_pickle, **options}
        if not stop_on_sigterm:
            self._options["stop_signals"] = ()
        self._ckpt: Checkpointer | None = None
        #: The checkpoint from which `fit` has resumed; None if it began anew.
        self.restored: Restored | None = None
        self._state: dict[str, Any] = {}
        self._rest: LightningState | None = None
        self._loaders = Loaders()
        self._rng: dict[str, Any] | None = None
        self._job: job.Job | None = None
        self._stopped = False
        # How the process should exit if `_stopped`.
        self._exit_code = job.TERMINATED
        # Whether `trainer.should_stop` is set only because of the signal, with steps left.
        self._is_cut_short = False
        self._rules = StopRules(_host.EarlyStopping)
        self._loaded_attributes: list[str] = []
        self._validations: _best.Validations | None = None
        # The newest step that `_look` has seen, and whether a save waits for the end of the epoch.
        self._seen = 0
        self._is_due = False
        self._updates = _steps.Updates()
        # Whether the last `fit` has restored a step beyond its limits, which a later one saved.
        self._is_ahead = False
        # Whether `_run` is calling the hooks of a finished job.
        self._has_no_steps = False
        # `ddp_spawn` trains in other processes than the one that has run the tuner.
        self._is_tuned = _tuner.has_found_rate
        # Whether any tuner has run, which may have changed the hyperparameters.
        self._has_tuner = False
        self._experiment: Experiment | None = None
        self._is_compared = False
        self._loaded: _own_files.Loaded | None = None
        self._wrapped = contextlib.ExitStack()

    @property
    def checkpointer(self) -> Checkpointer | None:
        """The callback's `Checkpointer` while `fit` is running, and None at other times. Use it to
        call the methods `pin` and `steps`, or to read `last_error`, for example.
        """
        return self._ckpt

    @property
    def stopped(self) -> bool:
        """Whether a signal such as SIGTERM has ended `fit` early.

        `fit` returns normally after such a stop, so the script could mistake the partly trained
        model for the final one. tierkeep therefore exits with an error code as soon as the script
        tries to write the model, or else when the script ends. If your script reads this property
        after `fit`, tierkeep does not intervene, and the script must handle the stop itself.
        """
        unfinished.acknowledge()
        return self._stopped

    # -- start of fit ------------------------------------------------------------------------

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Orders the callbacks: `_First` comes before all others, and this one after them."""
        if stage == "fit":
            unfinished.will_train(os.fspath(self._destination))
            self._has_tuner |= _tuner.has_found_rate or any(
                map(_compat.is_tuner, trainer.callbacks)
            )
            if self._experiment is None or _steps.step_of(trainer) == 0:
                self._experiment = _experiment.of(trainer, pl_module, self._has_tuner)
            others = [c for c in trainer.callbacks if c is not self and not self._is_first(c)]
            # Make a new list, because Lightning is iterating over the old one.
            trainer.callbacks = [_First(self), *others, self]
            if not trainer.fast_dev_run:
                self._loaders.follow(trainer)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Restores the newest checkpoint, because Lightning has now created everything."""
        if trainer.fast_dev_run:
            return
        if self._options.get("resume_from") is not None:
            raise InvalidError("with Lightning, pass fit(ckpt_path=...) instead of resume_from")
        self._state, self._rest = state_of(
            trainer, self._allow_pickle, self._trainable_only, self._loaders
        )
        _compat.check_trainer(_host.PACKAGE, trainer, writers_of(trainer))
        self._is_tuned |= _tuner.has_found_rate
        self._ckpt = ckpt = self._open(trainer)
        if self._stopped:
            job.train_again()
            self._stopped = self._is_cut_short = False
        limits = trainer.max_steps, trainer.max_epochs
        self._rules = StopRules(_host.EarlyStopping, limits, _hook_owners(trainer))
        self._job = job.Job(ckpt, driver(ckpt), has_default_signals=self._is_attached)
        self._job.listen_before_framework(self._requeue_signal(trainer))
        self._seen, self._is_due, self.restored = _steps.step_of(trainer), False, None
        was_ahead, self._is_ahead = self._is_ahead, False
        if not was_ahead and self._continues_in_memory(ckpt):
            driver(ckpt).find(rollback_to=_rollback.parse(self._how.get("rollback_to")))
            driver(ckpt).new_settings.look(self._state)
            driver(ckpt).script.trainable.look(self._state, is_new_run=True)
            driver(ckpt).watch_gradients([pl_module, *trainer.optimizers])
        else:
            old, new = dict(vars(pl_module)), vars(pl_module)
            self.restored = self._restore(trainer, ckpt)
            self._loaded_attributes = [name for name in new if new[name] is not old.get(name)]
        self._is_compared = False
        if self._loaded is not None:
            self._check_loaded(trainer, ckpt, self._loaded)
        if self.restored is not None:
            _steps.resume(trainer, self.restored.step)
            self._go_on(trainer)
        self._validations = _best.Validations(trainer, ckpt, ckpt.settings["is_best_default"])
        if self.restored is not None:
            self._validations.put_best_back(trainer)
        self._watch(trainer)
        if os.getpid() == self._pid:  # With `ddp_spawn`, Ctrl-C ends the parent, and so all ranks.
            self._job.take_ctrl_c()

    def _check_loaded(self, trainer: Any, ckpt: Checkpointer, file: _own_files.Loaded) -> None:
        """Raises if the restore has replaced a newly named `ckpt_path`."""
        assert self._rest is not None
        run, writers = driver(ckpt), writers_of(trainer)
        if self.restored is None:
            run.sources.begin_with(file.path)
            if self._seen == 0 and run.goes_back and trainer.is_global_zero:
                _own_files.warn_if_own(file, writers)
            return
        facts = file, _own_files.mark_of(self._destination), writers, self._rest.step_of_script
        is_newest = functools.partial(_own_files.is_newest, *facts)
        run.sources.skip(
            "ckpt_path", file.path, self.restored.step, run.script.saved_record, is_newest
        )

    def _compare(self, trainer: Any, is_finished: bool) -> None:
        """Raises if this job is another experiment than that of the run."""
        if self._is_compared or self._ckpt is None or self._experiment is None:
            return
        self._is_compared, run = True, driver(self._ckpt)
        _experiment.note_data(self._experiment, trainer)
        limit = trainer.max_steps, trainer.max_epochs
        self._experiment.compare(run, run.script.saved_record, limit, self._how)
        self._experiment.report(
            run, _steps.step_of(trainer), is_finished=is_finished, is_beyond_limit=self._is_ahead
        )

    def _continues_in_memory(self, ckpt: Checkpointer) -> bool:
        """Whether this is a second `fit`, whose state is as far as the run or further. That is the
        only native step here, because the run always wins over Lightning's files.
        """
        if self._seen == 0:
            return False
        return decisions.origin(ckpt.latest_step(), [self._seen], is_native=False) is Origin.NATIVE

    def _requeue_signal(self, trainer: Any) -> int | None:
        """The signal on which Lightning requeues a Slurm job, unless the script stops at it."""
        environment = _compat.cluster_environment(trainer)
        if not getattr(environment, "auto_requeue", False):
            return None
        number: int = environment.requeue_signal
        named = None if self._is_attached else self._options.get("stop_signals")
        return None if job.is_among(number, named) else number

    def _open(self, trainer: Any) -> Checkpointer:
        options = {"destination": self._destination, **self._options}
        ckpt = best_model.open_run(options, *_best.ranking_of(trainer))
        driver(ckpt).advisor.way_in = self._way_in
        driver(ckpt).missing.framework = framework_of(trainer)
        driver(ckpt).new_settings.is_tuned = self._is_tuned
        _ignored.warn("Lightning", ckpt.rank, options, _ignored.OVERLAP)
        return ckpt

    def _restore(self, trainer: Any, ckpt: Checkpointer) -> Restored | None:
        assert self._rest is not None
        rest, module = self._rest, trainer.lightning_module
        how = {"strict": module.strict_loading, **self._how}
        driver(ckpt).script.trainable.adds_groups = bool(_compat.finetuning_callbacks(trainer))
        numbers, rest.edits = Rng().state_dict(), Edits(trainer)
        try:
            restored = ckpt.restore(self._state, **how)
        finally:
            rest.edits = None
        if restored is not None:
            # `train_dataloader` may split the rows with the script's random numbers.
            self._rng = Rng().state_dict()
            Rng().load_state_dict(numbers)
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            for optimizer in trainer.optimizers if how.get("exclude") else ():
                _rates.put(_rates.current(optimizer), schedulers)
        return restored

    def _go_on(self, trainer: Any) -> None:
        """Prepares the resume. The loops have their positions already. Loaders and random numbers
        get theirs in `on_train_start`, after Lightning has created the loaders.
        """
        assert self._rest is not None
        self._seen, counted = _steps.step_of(trainer), trainer.global_step
        epochs = trainer.current_epoch + (not self._rest.at_epoch_start)
        self._is_ahead = 0 <= trainer.max_epochs < epochs or 0 <= trainer.max_steps < counted
        exhausted = filter(_has_stopped, trainer.early_stopping_callbacks)
        self._rules.resume(self._rest.stop_record, exhausted)
        # A callback may have set its attribute only on the first rank.
        if trainer.strategy.broadcast(self._rules.finisher is not None):
            trainer.should_stop = True
        for callback in trainer.callbacks:
            if isinstance(callback, _host.Timer):  # It has checked `max_time` before the restore.
                _host.Timer.on_fit_start(callback, trainer)
        if trainer.is_global_zero:
            self._log_resume(trainer, self._rest.stop_record)
        if self._rest.at_epoch_start:
            _compat.resume_between_epochs(trainer)

    def _log_resume(self, trainer: Any, stop_record: str | None) -> None:
        step = _steps.step_of(trainer)
        has_all_steps = 0 <= trainer.max_steps <= trainer.global_step
        has_all_epochs = 0 <= trainer.max_epochs <= trainer.current_epoch
        is_out_of_time = _compat.stops(trainer) and self._rules.finisher is None
        is_below_minimum = trainer.should_stop and not _compat.stops(trainer)
        if has_all_steps or has_all_epochs or is_out_of_time:
            log_no_step_left(step)
            return
        if not is_below_minimum:
            self._rules.log_resume(stop_record, step)
        if self._job is not None and not (self._is_attached or _compat.stops(trainer)):
            self._job.report_start(step)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Puts back loaders and random numbers. This must wait until here, because loaders draw
        random numbers when they create their iterators.
        """
        if self._rest is None:
            return
        self._compare(trainer, is_finished=self._has_no_steps)
        self._rest.begun = True
        assert self._job is not None
        self._job.take_sigterm_back()
        if self._rng is None:
            return
        if trainer.ckpt_path and trainer.strategy.restore_checkpoint_after_setup:
            raise InvalidError(
                f"{type(trainer.strategy).__name__} has loaded fit(ckpt_path=...) over the newest "
                f"step of {self._destination}: leave out ckpt_path= once the run has checkpoints"
            )
        if not self._rest.at_epoch_start and not self._has_no_steps:
            self._rest.draws.rewind()
            base = self._state["model"].frozen if self._trainable_only else ()
            _epoch_start.repeat(trainer, self._loaded_attributes, base)
        self._rest.loaders.put_back(self._rest.at_epoch_start)
        Rng().load_state_dict(self._rng)
        self._rng, self._rest.at_epoch_start = None, False

    # -- every step --------------------------------------------------------------------------

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Marks a file of Lightning as one of this run."""
        checkpoint[_own_files.MARK] = _own_files.mark_of(self._destination)
        if self._rest is not None:
            self._rest.step_of_script = trainer.global_step

    on_save_checkpoint.only_marks = True  # type: ignore[attr-defined]

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Notes that the logged metrics belong to the current weights."""
        if self._validations is not None:
            self._validations.has_run = not trainer.sanity_checking

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Without validation, the metrics of each epoch count."""
        if self._validations is not None:
            self._validations.has_run |= not trainer.enable_validation

    def _watch(self, trainer: Any) -> None:
        """Calls `_look` between two batches.

        Lightning has no hook there. After the last hook of a batch, it updates its counts,
        validates, and steps ReduceLROnPlateau. Before the first hook of the next batch, it has
        read and counted that batch.
        """
        assert self._rest is not None
        rest, fit_loop, loop = self._rest, trainer.fit_loop, trainer.fit_loop.epoch_loop

        def end_batch(finish: Callable[[Any], None], data_fetcher: Any) -> None:
            if self.restored is not None and _compat.cancel_repeated_batch_end(trainer):
                # Unlike Lightning's own files, our checkpoint was saved after the end of the batch.
                return
            rest.metrics.add_pending()
            finish(data_fetcher)
            self._look(trainer)

        def end_epoch(finish: Callable[[], None]) -> None:
            rest.metrics.pending.clear()
            if self._is_cut_short and not _compat.ends_epoch(trainer):
                # An undisturbed run calls no hook here, and one could replace the best model.
                _count_epoch(fit_loop)
                return
            if self._validations is not None and _compat.pruning_callbacks(trainer):
                self._is_due |= self._validations.will_change_weights()
            finish()

        def write_file(write: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            with replaced(rest, step_of_script=rest.step_of_script):
                write(*args, **kwargs)

        self._updates.watch(trainer, self._wrapped)
        self._wrap(fit_loop, "run", functools.partial(self._run, trainer))
        self._wrap(loop, "on_advance_end", end_batch)
        self._wrap(fit_loop, "on_advance_end", end_epoch)
        self._wrap(loop, "on_run_start", rest.loaders.around_epoch_start)
        self._wrap(loop, "on_run_start", rest.draws.after_hooks)
        for writer in writers_of(trainer):
            self._wrap(writer, _compat.WRITE_FILE, functools.partial(_best.write, writer))
            self._wrap(writer, _compat.WRITE_FILE, write_file)
        for early in trainer.early_stopping_callbacks:
            self._wrapped.enter_context(
                replaced(early, **{ATTRIBUTE: getattr(early, ATTRIBUTE, False)})
            )
            check = functools.partial(_check_early_stopping, early)
            self._wrap(early, _compat.CHECK_EARLY_STOPPING, check)

    def _wrap(self, owner: Any, name: str, around: Callable[..., None]) -> None:
        self._wrapped.enter_context(wrapped(owner, name, around))

    def _look(self, trainer: Any) -> None:
        """Saves if a save is due. At the last batch of an epoch, leaves the save
        to the end of the epoch.
        """
        if self not in trainer.callbacks:
            return  # LearningRateFinder and BatchSizeFinder are trying steps, which they undo.
        # Otherwise Lightning would skip ReduceLROnPlateau at the end of a resumed epoch.
        _compat.end_restart(trainer)
        step, before = self._updates.end_batch(trainer, self._seen), self._seen
        if self._job is None or self._validations is None:
            return
        if step == before:
            if _compat.stops(trainer) and step > self._validations.saved_step:
                self._is_due = True
                self._save(trainer)
            self._validations.drop(trainer)
            return  # The batch has only accumulated gradients.
        self._seen = step
        action = self._job.after_step(step, before=before, may_accumulate=_steps.is_manual(trainer))
        ends_epoch = _compat.ends_epoch(trainer)
        is_last = 0 < trainer.max_steps <= trainer.global_step
        is_last |= ends_epoch and 0 < trainer.max_epochs <= trainer.current_epoch + 1
        is_last |= _compat.stops(trainer)
        if action is Action.SAVE_AND_STOP:
            self._is_cut_short |= not is_last
            is_last = trainer.should_stop = self._stopped = True
        self._is_due |= is_last or action is Action.SAVE
        if not ends_epoch:
            self._save(trainer, may_skip=not (is_last or trainer.should_stop))

    def save_end(self, trainer: Any) -> None:
        """Saves the end of the training, if it is the end of an epoch."""
        if _compat.ends_epoch(trainer):
            self._is_due = True
            self.save_epoch(trainer)
        self._put_newest_back(trainer)

    def _put_newest_back(self, trainer: Any) -> None:
        if self._validations is not None and self.restored is not None and not self._is_cut_short:
            self._validations.put_newest_back(trainer)

    def save_epoch(self, trainer: Any) -> None:
        """Saves the end of the previous epoch, if a save was left to it."""
        if self._rest is not None and self._ckpt is not None:
            driver(self._ckpt).script.trainable.end_setup()
            self._rest.at_epoch_start = True
            self._save(trainer)
            self._rest.at_epoch_start = False
            self._rest.draws.before_hooks()

    def _save(self, trainer: Any, may_skip: bool = False) -> None:
        is_due, self._is_due = self._is_due, False
        if self._validations is not None and self._rest is not None:
            self._rest.stop_record = self._stop_record(trainer)
            self._validations.save(trainer, self._state, is_due, may_skip)

    def _stop_record(self, trainer: Any) -> str | None:
        if not trainer.should_stop:
            return None
        return self._rules.record(_hook_owners(trainer), self._is_cut_short)

    # -- end of fit --------------------------------------------------------------------------

    def _run(self, trainer: Any, run: Callable[[], None]) -> None:
        """Lightning skips `on_train_end` if no step is left. But that hook comes after the last
        save, and may make or write the final model, as weight averaging does.
        """
        run()
        loop, module = trainer.fit_loop, trainer.lightning_module
        if self._rng is None or self._rest is None or _compat.TrainingData(loop).combined is None:
            return
        is_within_epoch = not self._rest.at_epoch_start
        owners = _repeats.of_finished_job(trainer)
        with contextlib.ExitStack() as skipped:
            skipped.enter_context(replaced(self, _has_no_steps=True))
            for owner in _hook_owners(trainer):
                if owner is not self and owner not in owners:
                    skipped.enter_context(replaced(owner, on_train_start=lambda *_: None))
            loop.on_run_start()
        if is_within_epoch:
            # Most other hooks at the end of an epoch need the outputs of its steps.
            for callback in _compat.pruning_callbacks(trainer):
                callback.on_train_epoch_end(trainer, module)
            for writer in writers_of(trainer):
                with replaced(writer, save_top_k=0 if writer.monitor else writer.save_top_k):
                    if not (writer.monitor and writer.save_last == "link"):
                        writer.on_train_epoch_end(trainer, module)
            _count_epoch(loop)
        self._put_newest_back(trainer)
        for owner in owners:
            _repeats.call(trainer, owner, "on_train_end")

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """A finished job may have had no `on_train_start`."""
        self._compare(trainer, is_finished=True)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Closes within seconds. Saved checkpoints stay in the tiers that they have reached."""
        if trainer.received_sigterm:
            job.name_termination(exception)
        ckpt = self._forget(trainer)
        if ckpt is not None:
            driver(ckpt).abort()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Waits until the newest checkpoint is on disk, and in the bucket where it goes there."""
        is_unfinished = self._is_cut_short and self._rest is not None and not self._rest.stop_record
        ended = self._job
        self._forget(trainer)
        if ended is None:
            return
        self._exit_code = ended.end()
        try:
            if is_unfinished:
                run = os.fspath(self._destination)
                ended.guard_unfinished(_steps.step_of(trainer), run, pl_module.modules())
            else:
                ended.exit_if_interrupted()
        except KeyboardInterrupt:  # Lightning would exit too, and leave Ctrl-C ignored for good.
            job.exit_with(job.INTERRUPTED)

    def _forget(self, trainer: Any) -> Checkpointer | None:
        if self._ckpt is not None:
            # After an exception Lightning does this later, and would put our handlers back.
            _compat.remove_signal_handlers(trainer)
        self._job = None
        trainer.callbacks = [one for one in trainer.callbacks if not self._is_first(one)]
        ckpt, self._ckpt, self._validations = self._ckpt, None, None
        self._state, self._rest, self._rng = {}, None, None
        self._wrapped.close()
        self._loaders.close()
        self._loaders = Loaders()
        return ckpt

    def _is_first(self, callback: Any) -> bool:
        return isinstance(callback, _First) and callback.owner is self


def _hook_owners(trainer: Any) -> list[Any]:
    return [*trainer.callbacks, trainer.lightning_module]


def _check_early_stopping(
    early: Any, check: Callable[..., None], trainer: Any, *args: Any, **kwargs: Any
) -> None:
    """Notes whether `early` stops the job, even if another callback has just paused it."""
    was_stopping = trainer.should_stop
    trainer.should_stop = False
    check(trainer, *args, **kwargs)
    if trainer.should_stop:
        setattr(early, ATTRIBUTE, True)
    trainer.should_stop = trainer.should_stop or was_stopping


def _has_stopped(early: Any) -> bool:
    """Whether the state of an `EarlyStopping` shows a stop. Older releases keep no reason."""
    has_reason = bool(getattr(early, "stopping_reason_message", None))
    return has_reason or early.stopped_epoch > 0 or early.wait_count >= max(early.patience, 1)


def _count_epoch(fit_loop: Any) -> None:
    """Lightning counts an epoch as complete when training stops within it."""
    fit_loop.epoch_progress.increment_processed()
    fit_loop.epoch_progress.increment_completed()


class _First(_host.Callback):  # type: ignore[misc]
    """Saves the end of an epoch before other callbacks begin the next one or end the training."""

    def __init__(self, owner: CheckpointCallback) -> None:
        self.owner = owner

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        self.owner._loaded = _own_files.loaded(trainer)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self.owner.save_epoch(trainer)

    def on_train_batch_start(self, *_: Any) -> None:
        self.owner._updates.has_stepped = False

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self.owner.save_end(trainer)
