"""`Training`: the Trainer's state from `on_train_begin` on, and the moments at which it is saved.

A save is taken at the beginning of the next step, not at the end of its own step. In between, the
Trainer logs, evaluates, finds the best metric, and draws random numbers for this. A resumed run
gets its random numbers back at the same point. It gets those from the beginning of the epoch back
where the Trainer draws the order of the rows. So the run resumes bit for bit, with one exception:
if rows are made with random numbers of the process itself, one or two of them were fetched before
the save, as in the Trainer's own resume.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import transformers.trainer
from transformers import TrainerState

from tierkeep._job import best_model, edits, overrides
from tierkeep._job.carried_files import FILES
from tierkeep._job.decisions import Action
from tierkeep._job.final_model import FinalModel
from tierkeep._job.loaders.of_accelerate import Order
from tierkeep._job.native import of_first_rank
from tierkeep._job.patches import replaced
from tierkeep._state import _markers
from tierkeep._state._trainer_log import Log
from tierkeep.accelerate import _common
from tierkeep.accelerate._common import State
from tierkeep.accelerate._compat import keep_epoch_when_skipping
from tierkeep.transformers import _best, _files, _loop, _own_weights
from tierkeep.transformers._compat import LOAD_BEST, LOG_AND_EVALUATE, RunningLoss, put_sums_back
from tierkeep.transformers._omitted import Omitted
from tierkeep.transformers._own_checkpoints import Omission, OwnCheckpoints
from tierkeep.transformers._reference import Reference
from tierkeep.transformers._start import Start

#: The entries of the state that are our bookkeeping.
_INTERNAL = ("trainer", "order", "rng", "epoch_rng")


class Training:
    """Gathers the state from `made`, the arguments of the Trainer's event. `end_job` closes the
    job, and exits if a signal has stopped it. `keeper` is the callback.
    """

    def __init__(
        self,
        start: Start,
        made: Mapping[str, Any],
        trainable_only: bool,
        end_job: Callable[[], None],
        keeper: object,
    ) -> None:
        trainer, ckpt = start.trainer, start.ckpt
        args, state = trainer.args, trainer.state
        self._start, self._end_job, self._keeper = start, end_job, keeper
        #: This training saves only later steps.
        self._begun_at = state.global_step
        #: The newest step that the schedule has chosen.
        self.scheduled: int | None = None
        self._epoch_ended_at = state.global_step if args.save_strategy == "epoch" else None
        #: Between two epochs: whether the newest step is not saved yet.
        self._unsaved = False
        #: Whether random numbers are still to be put back: at the beginning of the first epoch,
        #: and of its first step.
        self._resumes = False
        self._rng, self._epoch_rng = _loop.Numbers(), _loop.Numbers()
        if state.global_step and args.eval_on_start:  # It would count for early stopping.
            start.patches.enter_context(replaced(args, eval_on_start=False))
        self._log = Log()
        self._log.stored(state.log_history)  # So the first save encodes only new rows, too.
        self._loss = RunningLoss(trainer, start.patches)
        rest: State = {
            "trainer": _loop.exported(trainer, state, None, self._loss),
            "scheduler": made.get("lr_scheduler"),
            "order": Order(made.get("train_dataloader")),
            "rng": self._rng,
            "epoch_rng": self._epoch_rng,
        }
        if (scaler := getattr(trainer.accelerator, "scaler", None)) is not None:
            rest["scaler"] = scaler
        model = trainer.model_wrapped if trainer.is_deepspeed_enabled else made.get("model")
        trained: dict[int, State] | None = {} if trainable_only else None
        self.held = _common.of_prepared(
            ckpt, start.job, [model], [made.get("optimizer")], trained, rest, _INTERNAL
        )
        self._reference = Reference(trainer, self.held, start.found)
        self._omitted = Omitted(trainer, self.held.big)
        if start.lost and state.global_step and state.best_model_checkpoint is None:
            state.best_model_checkpoint = start.lost  # Newer releases forget a path that is gone.
        has_best = bool(state.best_model_checkpoint) and not ckpt.rank
        self._best = best_model.BestModels(ckpt, has_best)
        loaders = overrides.names([trainer] if args.load_best_model_at_end else [], LOAD_BEST)
        self._final = FinalModel(start.job, trainer.model)
        start.wrap(trainer.callback_handler, "on_train_end", self._end_last)
        start.wrap(trainer.callback_handler, "on_step_begin", self._before_step)
        start.wrap(trainer.callback_handler, "on_epoch_end", self._after_epoch_end)
        start.wrap(trainer, LOG_AND_EVALUATE, self._after_evaluation)
        start.wrap(trainer, LOAD_BEST, functools.partial(self._load_best, bool(loaders)))
        keep_epoch_when_skipping(start.job.changes, transformers.trainer)

    def restore(self) -> None:
        """Fills the state from the run."""
        start, found, exported = self._start, self._start.found, self.held.rest["trainer"]
        if found is not None:
            exported["sums"] = {}  # Takes those that the checkpoint has.
        has_files = found is not None and _markers.at(found.tree, "trainer", FILES)
        skipped = [f"trainer/{FILES}"] if has_files else []
        # The sums of another run must not come with its weights.
        skipped += [*self._reference.skipped, *(_INTERNAL if found is None else ())]
        order = self.held.rest["order"].state_dict()
        self.held.fill(found, start.how, skipped)
        facts = start.job.facts
        if facts.goes_back or facts.parent or start.trainer.args.data_seed is not None:
            self.held.rest["order"].load_state_dict(order)
        self._reference.after_restore()
        self._resumes = found is not None
        if found is not None:
            put_sums_back(start.trainer, self.held.rest["trainer"]["sums"], self._loss)

    def adopt(self, state: TrainerState) -> None:
        """In place of `restore`: the run goes on from a checkpoint of the Trainer."""
        start = self._start
        self._reference.after_own_checkpoint()
        start.job.adopt(self.held.saved)
        start.evaluations.resume(state)
        # Only a save shows whether this step has NaN or infinity. After a rollback, it also
        # lets a start without the request continue from here.
        saves_now = start.found is not None or start.job.facts.goes_back
        if saves_now:
            self.scheduled = state.global_step
        if start.evaluations.due is not None or saves_now:
            self._begun_at = state.global_step - 1
        self._unsaved = True  # It may be the last step.

    def begin_epoch(self) -> None:
        """Notes the random numbers, or puts them back: the Trainer now draws the rows' order."""
        edits.end_setup(self._start.job)
        self._unsaved = False
        if self._resumes:
            self._epoch_rng.put_back()
        else:
            self._epoch_rng.note()

    def _before_step(self, callbacks: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Saves the step before if it is due. All work that belongs to it is done now, and no
        callback has begun the next one.
        """
        state = args[1]
        step, evaluated = state.global_step, self._start.evaluations.due
        if self._resumes:
            self._put_numbers_back()
        elif step > self._begun_at and step in (self.scheduled, evaluated):
            self._rng.note()
            self._save(state, may_skip=step != evaluated)
        return callbacks(*args, **more)

    def end_step(self, step: int) -> bool:
        """Returns whether a signal stops the training after this step."""
        action = self._start.job.after_step(step, before=step - 1)
        if action is not Action.CONTINUE:
            self.scheduled = step  # `_before_step` saves.
        return action is Action.SAVE_AND_STOP

    def end_epoch(self, state: TrainerState) -> None:
        """From now on, the newest step may be the last one."""
        if self._resumes:  # Data without a length had no batch left.
            self._put_numbers_back()
        self._unsaved = state.global_step > self._begun_at
        # Other code may put other weights in place before the next optimizer step.
        self._start.ckpt.fence()

    def end(self) -> None:
        """If no step was left, the script goes on with the random numbers of the last one."""
        if self._resumes:
            self._epoch_rng.put_back()
            self._put_numbers_back()

    def _put_numbers_back(self) -> None:
        self._rng.put_back()
        self._start.job.put_seeds()
        self._resumes = False

    def _after_epoch_end(self, callbacks: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Saves the last step if the training ends here, because no next step begins. If the
        Trainer still logs or evaluates, this belongs to the step and may find the best model: then
        `on_log` saves.
        """
        state, control = args[1:3]
        if self._start.is_cut_short and not _is_between_epochs(state):
            # An undisturbed run ends no epoch here, and doing so could replace the best model.
            control.should_log = control.should_evaluate = control.should_save = False
            self.end_epoch(state)
            self.save_last(state)
            return control
        stops_within_epoch = control.should_training_stop
        control = callbacks(*args, **more)
        self._start.trainer.control = control  # A callback may return a new one.
        self._epoch_ended_at = None if stops_within_epoch else state.global_step
        has_more = control.should_log or control.should_evaluate or control.should_save
        if control.should_training_stop and not has_more:
            self.save_last(state)
        return control

    def _after_evaluation(self, evaluate: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Saves a job that a signal stops between two epochs, before the Trainer logs its end."""
        result = evaluate(*args, **more)
        if self._start.is_cut_short:
            self.save_last(self._start.trainer.state)
        return result

    def before_own_save(self) -> None:
        """If the Trainer's checkpoint will be incomplete, marks it, and saves the same step."""
        start, state = self._start, self._start.trainer.state
        if parts := self._omitted.parts():
            self.scheduled = state.global_step
        if state.is_world_process_zero:
            is_first = not (self._begun_at or start.job.facts.has_saved)
            own = OwnCheckpoints(start.trainer.args.output_dir, start.destination)
            own.will_write(state.global_step, Omission(parts, is_first) if parts else None)

    def _load_best(self, is_own: bool, load: Callable[[], None]) -> None:
        trainer, lost = self._start.trainer, self._start.lost
        self.save_last(trainer.state)  # Older releases send no event after the last evaluation.
        self._final.note(trainer.state.global_step)
        load = functools.partial(_own_weights.converting, trainer, load)
        if lost and of_first_rank(self.held.ckpt, lost == trainer.state.best_model_checkpoint):
            _best.load_from_run(trainer, self.held, load, is_own)
        else:
            load()

    def _end_last(self, call_hooks: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """The run stays open until the script's callbacks have had their last word."""
        trainer = self._start.trainer
        self._final.note(trainer.state.global_step)
        handler = trainer.callback_handler
        ordered = sorted(handler.callbacks, key=lambda one: one is self._keeper)
        with replaced(handler, callbacks=ordered):
            return call_hooks(*args, **more)

    def store_final_model(self) -> None:
        """After the last hook."""
        if not self._start.is_cut_short:
            self._final.store(self.held.saved)

    def save_last(self, state: TrainerState) -> None:
        """Saves the newest step between two epochs, because the next epoch may never begin."""
        if not self._unsaved:
            return
        self._unsaved = False
        self._rng.note()
        if _is_between_epochs(state) or self._epoch_ended_at == state.global_step:
            # A run that resumes here begins an epoch, and needs random numbers only at the
            # beginning of the epoch.
            self._epoch_rng.note()
            self._rng.forget()
        self._save(state, is_last=True)
        self._start.ckpt.fence()
        if self._start.is_cut_short and self._start.stop.exits:
            self._end_job()  # Before the Trainer and its callbacks make or publish a final model.

    def _save(self, state: TrainerState, is_last: bool = False, may_skip: bool = False) -> None:
        start, trainer = self._start, self._start.trainer
        exported = _loop.exported(trainer, state, self._log.stored(state.log_history), self._loss)
        control = exported["state"]["stateful_callbacks"].get("TrainerControl", {})
        control.update(start.ending.entries(is_last, start.stop.has_happened))
        control[_loop.EPOCH_ENDED] = self._epoch_ended_at == state.global_step
        if start.subclass.are_needed:
            start.job.will_save(is_slow=True)
            files = start.subclass.collect()
            if files is None:
                return
            if files:
                exported[FILES] = files
            control[_files.HAS_MODEL] = start.subclass.have_model
        self.held.saved["trainer"] = exported
        metrics = start.evaluations.metrics(state, trainer.args.eval_strategy != "no")
        start.job.will_save(may_skip=may_skip)
        _best.save(trainer, self._best, self.held.saved, metrics, start.best_is_result)


def _is_between_epochs(state: TrainerState) -> bool:
    return float(state.epoch).is_integer()
