"""Applies `StopRules` to the Trainer: records why a training has ended, and reads that back."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from transformers import EarlyStoppingCallback, Trainer, TrainerState
from transformers.trainer import TRAINER_STATE_NAME

from tierkeep._job.stop_rules import PAUSED, StopRules, log_no_step_left
from tierkeep.accelerate._common import State

#: Our entry in `stateful_callbacks["TrainerControl"]`, which the Trainer ignores:
#: `StopRules.record` if the job has stopped before its limit, else None.
_FINISHED = "tierkeep_finished"

#: Another such entry: `state.max_steps` if the last epoch has ended before that step.
_RAN_OUT = "tierkeep_ran_out"


class Ending:
    """The end of one call of `train`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        limits = trainer.args.max_steps, trainer.args.num_train_epochs
        self._rules = StopRules(EarlyStoppingCallback, limits, trainer.callback_handler.callbacks)
        #: Until then, the count of early stopping is that of an earlier start.
        self.has_evaluated = False

    def restore_patience(self, states: State) -> None:
        """Gives early stopping its saved count, which by default the Trainer does not."""
        for callback, saved in self._early_stopping(states):
            saved["args"] = callback.state()["args"]  # The script may have raised the patience.
            vars(callback).update(saved.get("attributes", {}))

    def is_finished(self, path: str, max_steps: int) -> bool:
        """Whether a job that resumes from the checkpoint at `path` has nothing left to train."""
        state = TrainerState.load_from_json(os.path.join(path, TRAINER_STATE_NAME))
        control = state.stateful_callbacks.get("TrainerControl", {})
        logs = self._trainer.is_world_process_zero()
        if state.global_step >= max_steps or control.get(_RAN_OUT) == max_steps:
            if logs:
                log_no_step_left(state.global_step)
            return True
        exhausted = []
        for callback, saved in self._early_stopping(state.stateful_callbacks):
            waited = saved.get("attributes", {}).get("early_stopping_patience_counter", 0)
            if waited >= max(callback.early_stopping_patience, 1):
                exhausted.append(callback)
        if _FINISHED in control:
            self._rules.resume(control[_FINISHED], exhausted)
        elif exhausted:  # The Trainer or an earlier release has written the checkpoint.
            self._rules.finisher = exhausted[0]
        if logs:
            self._rules.log_resume(control.get(_FINISHED), state.global_step)
        return self._rules.finisher is not None

    def entries(self, is_last: bool, is_signalled: bool) -> State:
        """What the checkpoint of the current step stores for `is_finished`."""
        state = self._trainer.state
        if not is_last or state.global_step >= state.max_steps:
            return {_FINISHED: None}
        if self._trainer.control.should_training_stop or self._rules.finisher is not None:
            return {_FINISHED: self._record(is_signalled)}
        return {_FINISHED: None, _RAN_OUT: state.max_steps}

    def will_continue(self, is_signalled: bool) -> bool:
        """Whether the next start trains, if this one stops now."""
        state = self._trainer.state
        return state.global_step < state.max_steps and self._record(is_signalled) in (None, PAUSED)

    def _record(self, is_signalled: bool) -> str | None:
        callbacks = self._trainer.callback_handler.callbacks
        for one in callbacks:
            has_decided = self.has_evaluated and isinstance(one, EarlyStoppingCallback)
            if has_decided and one.early_stopping_patience_counter >= one.early_stopping_patience:
                self._rules.finisher = one
        return self._rules.record(callbacks, is_signalled)

    def _early_stopping(self, states: State) -> Iterator[tuple[Any, State]]:
        """Each `EarlyStoppingCallback`, with its entry in the saved `states`."""
        callbacks = self._trainer.callback_handler.callbacks
        for name, saved in states.items():
            named = (one for one in callbacks if type(one).__name__ == name)
            early = (one for one in named if isinstance(one, EarlyStoppingCallback))
            yield from zip(early, saved if isinstance(saved, list) else [saved], strict=False)
