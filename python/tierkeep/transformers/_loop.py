"""The state of the Trainer's loop: its progress, unlogged sums and random numbers."""

from __future__ import annotations

import dataclasses
import math
import os
from typing import Any

from transformers import Trainer, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from tierkeep._state._rng import Rng
from tierkeep.accelerate._common import State
from tierkeep.transformers._compat import RunningLoss, unlogged_sums

#: An entry in `stateful_callbacks["TrainerControl"]`: whether the saved step's epoch has ended.
EPOCH_ENDED = "tierkeep_epoch_ended"


class Numbers:
    """The random numbers at one point of the training loop. A resumed run puts them back when it
    reaches this point, not when it restores the rest.
    """

    def __init__(self) -> None:
        self._noted = Rng().state_dict()

    def note(self) -> None:
        """Notes the current random numbers."""
        self._noted = Rng().state_dict()

    def forget(self) -> None:
        """Drops the noted numbers, so that `put_back` does nothing."""
        self._noted = {}

    def put_back(self) -> None:
        """Restores the noted random numbers, if there are any."""
        if self._noted:
            Rng().load_state_dict(self._noted)

    def state_dict(self) -> State:
        return self._noted

    def load_state_dict(self, state: State) -> None:
        self._noted = state


def exported(trainer: Trainer, state: TrainerState, log: Any, loss: RunningLoss) -> State:
    """The content of the Trainer's `trainer_state.json`, and the sums that are not logged yet."""
    parts = [*trainer.callback_handler.callbacks, trainer.control]
    callbacks = [part for part in parts if isinstance(part, ExportableState)]
    fields = {field.name: getattr(state, field.name) for field in dataclasses.fields(state)}
    fields["stateful_callbacks"] = TrainerState(stateful_callbacks=callbacks).stateful_callbacks
    fields["log_history"] = log
    # The Trainer sets these on each rank when it resumes. Its own file has the values of rank 0.
    fields.update(is_local_process_zero=True, is_world_process_zero=True)
    return {"state": fields, "sums": unlogged_sums(trainer, loss)}


def stream_position(args: TrainingArguments, path: str) -> tuple[int, int]:
    """The epoch of the checkpoint at `path` and its steps that are done, if the data has no length.
    The Trainer then counts each step as `1 / max_steps` of an epoch.
    """
    state = TrainerState.load_from_json(os.path.join(path, TRAINER_STATE_NAME))
    epoch, control = math.ceil(state.epoch) - 1, state.stateful_callbacks.get("TrainerControl", {})
    if control.get(
        EPOCH_ENDED, args.save_strategy == "epoch" and state.global_step < state.max_steps
    ):
        return epoch + 1, 0
    return epoch, math.ceil(round((state.epoch - epoch) * state.max_steps, 4))
