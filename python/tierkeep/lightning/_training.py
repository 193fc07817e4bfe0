"""`Training`: the moments of a `fit` at which its state is saved.

Lightning has no hook between two batches. After the last hook of a batch, it updates its counts,
validates, and steps ReduceLROnPlateau. Before the first hook of the next batch, it has read and
counted that batch. So this wraps the methods of its loops.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from tierkeep._job import edits
from tierkeep._job.decisions import Action
from tierkeep._job.final_model import FinalModel
from tierkeep._job.patches import replaced, wrapped
from tierkeep._job.stop_rules import ATTRIBUTE
from tierkeep.lightning import _best, _compat, _steps
from tierkeep.lightning._start import Start, count_epoch, hook_owners
from tierkeep.lightning._state import writers_of


class Training:
    """Create it after the restore. It patches Lightning until `patches` closes."""

    def __init__(self, start: Start, keeper: object, patches: contextlib.ExitStack) -> None:
        self._start, self._keeper = start, keeper
        self._trainer, self._rest = trainer, rest = start.trainer, start.rest
        self.validations = _best.Validations(trainer, start.ckpt, start.job)
        if start.restored is not None:
            self.validations.put_best_back(trainer)
        self.updates = _steps.Updates()
        self.final = FinalModel(start.job, trainer.lightning_module)
        #: Whether `trainer.should_stop` is set only because of a signal, with steps left.
        self.is_cut_short = False
        #: The newest step that `_look` has seen.
        self._seen = _steps.step_of(trainer)
        #: Whether a save waits for the end of the epoch.
        self._is_due = False

        def wrap(owner: Any, name: str, around: Callable[..., None]) -> None:
            patches.enter_context(wrapped(owner, name, around))

        self.updates.watch(trainer, patches)
        fit_loop, loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        wrap(fit_loop, "run", self._run)
        wrap(fit_loop, "on_run_start", start.around_train_start)
        wrap(loop, "on_advance_end", self._end_batch)
        wrap(fit_loop, "on_advance_end", self._end_epoch)
        wrap(loop, "on_run_start", rest.loaders.around_epoch_start)
        wrap(loop, "on_run_start", rest.draws.after_hooks)
        for writer in writers_of(trainer):
            wrap(writer, _compat.WRITE_FILE, functools.partial(_best.write, writer))
            wrap(writer, _compat.WRITE_FILE, self._write_file)
        for early in trainer.early_stopping_callbacks:
            patches.enter_context(replaced(early, **{ATTRIBUTE: getattr(early, ATTRIBUTE, False)}))
            wrap(early, _compat.CHECK_EARLY_STOPPING, functools.partial(_check_early, early))

    def _run(self, run: Callable[[], None]) -> None:
        run()
        if self._keeper in self._trainer.callbacks:  # A tuner undoes its steps.
            self.final.note(_steps.step_of(self._trainer))
        self._start.repeat_end(self._keeper, self._put_newest_back)

    def _end_batch(self, finish: Callable[[Any], None], data_fetcher: Any) -> None:
        if self._start.restored is not None and _compat.cancel_repeated_batch_end(self._trainer):
            return  # Unlike Lightning's own files, our checkpoint is from after the batch's end.
        self._rest.metrics.add_pending()
        finish(data_fetcher)
        self._look(self._trainer)

    def _end_epoch(self, finish: Callable[[], None]) -> None:
        self._rest.metrics.pending.clear()
        if self.is_cut_short and not _compat.ends_epoch(self._trainer):
            # An undisturbed run calls no hook here, and one could replace the best model.
            count_epoch(self._trainer.fit_loop)
            return
        if _compat.pruning_callbacks(self._trainer):
            self._is_due |= self.validations.will_change_weights()
        finish()

    def _write_file(self, write: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with replaced(self._rest, step_of_script=self._rest.step_of_script):
            write(*args, **kwargs)

    def _look(self, trainer: Any) -> None:
        """Saves if a save is due. At the last batch of an epoch, leaves that to the epoch's end."""
        if self._keeper not in trainer.callbacks:
            return  # LearningRateFinder and BatchSizeFinder are trying steps, which they undo.
        # Otherwise Lightning would skip ReduceLROnPlateau at the end of a resumed epoch.
        _compat.end_restart(trainer)
        step, before = self.updates.end_batch(trainer, self._seen), self._seen
        if step == before:
            if _compat.stops(trainer) and step > self.validations.saved_step:
                self._is_due = True
                self._save()
            self.validations.drop(trainer)
            return  # The batch has only accumulated gradients.
        self._seen = step
        action = self._start.job.after_step(step, before=before)
        ends_epoch = _compat.ends_epoch(trainer)
        is_last = 0 < trainer.max_steps <= trainer.global_step
        is_last |= ends_epoch and 0 < trainer.max_epochs <= trainer.current_epoch + 1
        is_last |= _compat.stops(trainer)
        self._start.job.modes.is_last = is_last
        if action is Action.SAVE_AND_STOP:
            self.is_cut_short |= not is_last
            is_last = trainer.should_stop = True
        self._is_due |= is_last or action is Action.SAVE
        if not ends_epoch:
            self._save(may_skip=not (is_last or trainer.should_stop))
            if is_last and not self.is_cut_short:  # The hooks at the end of the epoch follow.
                self.final.note(step)

    def save_end(self) -> None:
        """Saves the end of the training, if it is the end of an epoch."""
        if _compat.ends_epoch(self._trainer):
            self._is_due = True
            self.save_epoch()
        if not self.is_cut_short:
            self.final.note(_steps.step_of(self._trainer))
        self._put_newest_back()

    def _put_newest_back(self) -> None:
        if self._start.restored is not None and not self.is_cut_short:
            self.validations.put_newest_back(self._trainer)

    def save_epoch(self) -> None:
        """Saves the end of the previous epoch, if a save was left to it."""
        edits.end_setup(self._start.job)
        self._rest.at_epoch_start = True
        self._save()
        self._rest.at_epoch_start = False
        self._rest.draws.before_hooks()

    def _save(self, may_skip: bool = False) -> None:
        trainer, is_due, self._is_due = self._trainer, self._is_due, False
        self._rest.stop_record = (
            self._start.rules.record(hook_owners(trainer), self.is_cut_short)
            if trainer.should_stop
            else None
        )
        self.validations.save(trainer, self._start.state, is_due, may_skip)


def _check_early(
    early: Any, check: Callable[..., None], trainer: Any, *args: Any, **kwargs: Any
) -> None:
    """Notes whether `early` stops the job, even if another callback has just paused it."""
    was_stopping = trainer.should_stop
    trainer.should_stop = False
    check(trainer, *args, **kwargs)
    if trainer.should_stop:
        setattr(early, ATTRIBUTE, True)
    trainer.should_stop = trainer.should_stop or was_stopping
