"""`Start`: how one call of `fit` resumes, from the open run to the first step."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._job import best_model, decisions, edits, signals
from tierkeep._job.decisions import Origin
from tierkeep._job.experiment import Experiment
from tierkeep._job.job import Job
from tierkeep._job.patches import replaced
from tierkeep._job.stop_rules import PAUSED, StopRules, log_no_step_left
from tierkeep._restore._request import Request
from tierkeep._run._branch import is_of_other_tool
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
)
from tierkeep.lightning._edits import Edits
from tierkeep.lightning._loaders import Loaders
from tierkeep.lightning._state import framework_of, state_of, writers_of


class Options(NamedTuple):
    """The arguments of the callback."""

    #: Those of `Checkpointer`, with `destination`.
    of_run: Mapping[str, Any]
    #: Those of `Checkpointer.restore`.
    of_restore: Mapping[str, Any]
    trainable_only: bool


class Start:
    """Gathers the state, and opens the run. Lightning must have created everything."""

    def __init__(
        self, trainer: Any, options: Options, loaders: Loaders, way_in: WayIn, stop: signals.Stop
    ) -> None:
        self.trainer, self._options = trainer, options
        of_run = options.of_run
        if of_run.get("resume_from") and is_of_other_tool(os.fspath(of_run["resume_from"])):
            raise InvalidError(
                "with Lightning, resume_from takes only a tierkeep run: pass a file as "
                "fit(ckpt_path=...)"
            )
        self.state, self.rest = state_of(
            trainer, of_run["allow_pickle"], options.trainable_only, loaders
        )
        _compat.check_trainer(_host.PACKAGE, trainer, writers_of(trainer))
        self.ckpt = best_model.open_run(of_run, *_best.ranking_of(trainer))
        how: dict[str, Any] = {"stop": stop, "can_skip": True, "begins_later": True}
        self.job = Job(self.ckpt, way_in, framework=framework_of(trainer), **how)
        self.job.modes.is_between_steps = True
        limits = trainer.max_steps, trainer.max_epochs
        self.rules = StopRules(_host.EarlyStopping, limits, hook_owners(trainer))
        named = None if way_in is WayIn.ATTACHED else of_run.get("stop_signals")
        self._take_sigterm_back = signals.listen_before_framework(
            self.job, _requeue_signal(trainer, named)
        )
        self.restored: Restored | None = None
        #: Whether the restored step is beyond this `fit`'s limits, because a later one saved it.
        self.is_ahead = False
        #: Whether `repeat_end` is calling the hooks of a finished job.
        self.has_no_steps = False
        self._is_compared = False
        #: The restored random numbers, until `put_back` has used them.
        self._rng: dict[str, Any] | None = None
        self._loaded_attributes: list[str] = []

    def resume(self, file: _own_files.Loaded | None, *, is_tuned: bool, was_ahead: bool) -> int:
        """Restores the newest checkpoint. Returns its step if training continues from it, else 0.

        Args:
            file: what Lightning has loaded for `ckpt_path`.
            was_ahead: `is_ahead` of the last `fit`.
        """
        trainer, module = self.trainer, self.trainer.lightning_module
        adds_groups = bool(_compat.finetuning_callbacks(trainer))
        edits.expect(self.job, is_tuned=is_tuned, adds_groups=adds_groups)
        step = _steps.step_of(trainer)
        if not was_ahead and self._continues_in_memory(step):
            self.job.find(
                rollback_to=self.job.rollback(self._options.of_restore.get("rollback_to"))
            )
            edits.continue_in_memory(self.job, self.state)
        else:
            old, new = dict(vars(module)), vars(module)
            self._restore()
            self._loaded_attributes = [name for name in new if new[name] is not old.get(name)]
        self.rest.loaders.skipped_steps = self.job.facts.skipped_steps
        if file is not None:
            self._check_loaded(file, step)
        if self.restored is None:
            return 0
        _steps.resume(trainer, self.restored.step)
        self._go_on()
        continues = trainer.is_global_zero and self._log_resume()
        if self.rest.at_epoch_start:
            _compat.resume_between_epochs(trainer)
        return _steps.step_of(trainer) if continues else 0

    def _continues_in_memory(self, step: int) -> bool:
        """Whether this is a second `fit`, whose state is as far as the run or further. That is the
        only native step here, because the run always wins over Lightning's files.
        """
        if step == 0:
            return False
        return decisions.origin(self.ckpt.latest_step(), [step], is_native=False) is Origin.NATIVE

    def _restore(self) -> None:
        trainer = self.trainer
        how = {"strict": trainer.lightning_module.strict_loading, **self._options.of_restore}
        numbers = Rng().state_dict()
        with replaced(
            self.rest, edits=Edits(trainer), is_of_parent=lambda: bool(self.job.facts.parent)
        ):
            self.restored = self.ckpt.restore(self.state, **how)
        if self.job.facts.parent and any(writer.monitor for writer in writers_of(trainer)):
            edits.leave_best(self.job)
        if self.restored is not None:
            # `train_dataloader` may split the rows with the script's random numbers.
            self._rng = Rng().state_dict()
            Rng().load_state_dict(numbers)
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            for optimizer in trainer.optimizers if how.get("exclude") else ():
                _rates.put(_rates.current(optimizer), schedulers)

    def _check_loaded(self, file: _own_files.Loaded, step: int) -> None:
        """Raises if the restore has replaced a newly named `ckpt_path`."""
        writers = writers_of(self.trainer)
        if self.restored is None:
            if file.error is not None:
                raise file.error
            edits.begin_with(self.job, file.path)
            if step == 0 and self.job.facts.goes_back and self.trainer.is_global_zero:
                _own_files.warn_if_own(file, writers)
            return
        mark = _own_files.mark_of(self._options.of_run["destination"])
        facts = file, mark, writers, self.rest.step_of_script
        is_newest = functools.partial(_own_files.is_newest, *facts)
        edits.skip_source(self.job, "ckpt_path", file.path, self.restored, is_newest)

    def _go_on(self) -> None:
        """The loops have their positions already. Loaders and random numbers get theirs in
        `put_back`, after Lightning has created the loaders.
        """
        trainer, rest = self.trainer, self.rest
        epochs = trainer.current_epoch + (not rest.at_epoch_start)
        has_more_steps = 0 <= trainer.max_steps < trainer.global_step
        self.is_ahead = 0 <= trainer.max_epochs < epochs or has_more_steps
        self.rules.resume(rest.stop_record, filter(_has_stopped, trainer.early_stopping_callbacks))
        # A callback may have set its attribute only on the first rank.
        if trainer.strategy.broadcast(self.rules.finisher is not None):
            trainer.should_stop = True
        for callback in trainer.callbacks:
            if isinstance(callback, _host.Timer):  # It has checked `max_time` before the restore.
                _host.Timer.on_fit_start(callback, trainer)

    def _log_resume(self) -> bool:
        """Returns whether a step is left to train."""
        trainer = self.trainer
        has_all_steps = 0 <= trainer.max_steps <= trainer.global_step
        has_all_epochs = 0 <= trainer.max_epochs <= trainer.current_epoch
        is_out_of_time = _compat.stops(trainer) and self.rules.finisher is None
        is_below_minimum = trainer.should_stop and not _compat.stops(trainer)
        if has_all_steps or has_all_epochs or is_out_of_time:
            log_no_step_left(_steps.step_of(trainer))
            return False
        if not is_below_minimum:
            self.rules.log_resume(self.rest.stop_record, _steps.step_of(trainer))
        return not _compat.stops(trainer)

    @property
    def is_finished(self) -> bool:
        """At the end of `fit`: whether the next start has nothing to train."""
        is_paused = self.trainer.should_stop and self.rest.stop_record in (None, PAUSED)
        return not is_paused or 0 <= self.trainer.max_steps <= self.trainer.global_step

    def compare(self, experiment: Experiment | None, *, is_finished: bool) -> None:
        """Raises if this job is another experiment than that of the run."""
        if self._is_compared or experiment is None:
            return
        self._is_compared, trainer = True, self.trainer
        _experiment.note_data(experiment, trainer)
        limit, step = (trainer.max_steps, trainer.max_epochs), _steps.step_of(trainer)
        how = {
            name: one for name, one in self._options.of_restore.items() if name in Request._fields
        }
        experiment.compare(self.job, limit, Request(**how))
        experiment.report(self.job, step, is_finished=is_finished, is_beyond_limit=self.is_ahead)

    def put_back(self) -> None:
        """Puts back loaders and random numbers. This must wait until training starts, because
        loaders draw random numbers when they create their iterators.
        """
        trainer, rest = self.trainer, self.rest
        rest.begun = True
        self._take_sigterm_back()
        if self._rng is None:
            return
        if trainer.ckpt_path and trainer.strategy.restore_checkpoint_after_setup:
            raise InvalidError(
                f"{type(trainer.strategy).__name__} has loaded fit(ckpt_path=...) over the newest "
                f"step of {self._options.of_run['destination']}: leave out ckpt_path= once the run "
                "has checkpoints"
            )
        if not rest.at_epoch_start and not self.has_no_steps:
            rest.draws.rewind()
            base = self.state["model"].frozen if self._options.trainable_only else ()
            _epoch_start.repeat(trainer, self._loaded_attributes, base)
        rest.loaders.put_back(rest.at_epoch_start)
        Rng().load_state_dict(self._rng)
        self.job.put_seeds()
        self._rng, rest.at_epoch_start = None, False

    def around_train_start(self, call_hooks: Callable[[], None]) -> None:
        """A run calls `on_train_start` only once, so a resume undoes what the hooks do to the modes
        of layers, to gradients and to metrics.
        """
        call_hooks()
        self.job.begin_steps()

    def repeat_end(self, keeper: object, put_files_back: Callable[[], None]) -> None:
        """Lightning skips `on_train_end` if no step is left. But that hook comes after the last
        save, and may make or write the final model, as weight averaging does.
        """
        trainer = self.trainer
        loop, module = trainer.fit_loop, trainer.lightning_module
        if self._rng is None or _compat.TrainingData(loop).combined is None:
            return
        is_within_epoch = not self.rest.at_epoch_start
        owners = _repeats.of_finished_job(trainer)
        with contextlib.ExitStack() as skipped:
            skipped.enter_context(replaced(self, has_no_steps=True))
            for owner in hook_owners(trainer):
                if owner is not keeper and owner not in owners:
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
            count_epoch(loop)
        put_files_back()
        for owner in owners:
            _repeats.call(trainer, owner, "on_train_end")


def hook_owners(trainer: Any) -> list[Any]:
    """The objects whose hooks Lightning calls."""
    return [*trainer.callbacks, trainer.lightning_module]


def count_epoch(fit_loop: Any) -> None:
    """Lightning counts an epoch as complete when training stops within it."""
    fit_loop.epoch_progress.increment_processed()
    fit_loop.epoch_progress.increment_completed()


def _requeue_signal(trainer: Any, named: Any) -> int | None:
    """The signal on which Lightning requeues a Slurm job, unless the script stops at it."""
    environment = _compat.cluster_environment(trainer)
    if not getattr(environment, "auto_requeue", False):
        return None
    number: int = environment.requeue_signal
    return None if signals.is_among(number, named) else number


def _has_stopped(early: Any) -> bool:
    """Whether the state of an `EarlyStopping` shows a stop. Older releases keep no reason."""
    has_reason = bool(getattr(early, "stopping_reason_message", None))
    return has_reason or early.stopped_epoch > 0 or early.wait_count >= max(early.patience, 1)
