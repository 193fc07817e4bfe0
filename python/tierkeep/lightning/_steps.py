"""The step of a `fit`: `global_step`, plus the batches whose update Lightning has not counted.

Under manual optimization, Lightning counts only the calls of its own wrapper's `step`. It misses
SAM's `second_step`, for example. `global_step` stays as it is, because the script may use it.
"""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from tierkeep._state.torch._hooks import uncompiled

logger = logging.getLogger("tierkeep")

_UNCOUNTED = "tierkeep_uncounted_steps"
#: Hardly any script accumulates gradients over so many batches.
_BATCHES_MAX = 1024


def step_of(trainer: Any) -> int:
    """The number that a checkpoint of the current state has."""
    step: int = trainer.global_step + getattr(trainer, _UNCOUNTED, 0)
    return step


def is_manual(trainer: Any) -> bool:
    return not trainer.lightning_module.automatic_optimization


def resume(trainer: Any, step: int) -> None:
    """Called when `trainer` has got the state of the checkpoint `step`."""
    if is_manual(trainer):
        setattr(trainer, _UNCOUNTED, max(step - trainer.global_step, 0))


class Updates:
    """Notices the steps of a trainer's optimizers, and of those that they wrap."""

    def __init__(self) -> None:
        #: Whether one has stepped in the current batch.
        self.has_stepped = False

    def watch(self, trainer: Any, undo: contextlib.ExitStack) -> None:
        def note(*_: object) -> None:
            self.has_stepped = True

        for outer in trainer.optimizers if is_manual(trainer) else ():
            for one in (outer, *vars(outer).values()):
                # A wrapper may inherit from `Optimizer` without calling its constructor.
                if "_optimizer_step_post_hooks" in getattr(one, "__dict__", ()):
                    undo.callback(one.register_step_post_hook(uncompiled(note)).remove)

    def end_batch(self, trainer: Any, before: int) -> int:
        """The step after a batch that has begun at the step `before`."""
        if self.has_stepped and step_of(trainer) == before:
            setattr(trainer, _UNCOUNTED, before + 1 - trainer.global_step)
        step = step_of(trainer)
        is_overdue = not step and trainer.fit_loop.total_batch_idx == _BATCHES_MAX
        if is_overdue and is_manual(trainer) and trainer.is_global_zero:
            logger.warning(
                "no optimizer has stepped in %d batches, so no save is due, and no signal stops "
                "the job: change the weights in the step() of an optimizer that "
                "configure_optimizers returns",
                _BATCHES_MAX,
            )
        return step
