"""Decides which hooks a resume calls although Lightning would not, and calls them.

A callback or a module can decide that itself, with the attribute `tierkeep_repeat_hooks`.
"""

from __future__ import annotations

import logging
from typing import Any

from tierkeep.lightning import _host

logger = logging.getLogger("tierkeep")

_ATTRIBUTE = "tierkeep_repeat_hooks"
_EPOCH_START = "on_train_epoch_start"

#: What a hook raises if it finds no results of training steps.
_LACKS_VALUES = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


def of_epoch_start(trainer: Any) -> list[Any]:
    """Whose `on_train_epoch_start` a resume within an epoch repeats."""
    owners = []
    for owner in _owners(trainer):
        if not _host.is_overridden(_EPOCH_START, owner) or owner is trainer.progress_bar_callback:
            continue
        # A callback that saves its state already has the effect of its hook.
        by_default = owner is trainer.lightning_module or not _saves_state(owner)
        if getattr(owner, _ATTRIBUTE, by_default):
            owners.append(owner)
    return owners


def of_finished_job(trainer: Any) -> list[Any]:
    """Whose `on_train_start` and `on_train_end` run in a job without a step left."""
    return [owner for owner in _owners(trainer) if getattr(owner, _ATTRIBUTE, True)]


def call(trainer: Any, owner: Any, hook: str) -> None:
    """Lightning would not make this call, so a hook that lacks its inputs does not end the job."""
    module = trainer.lightning_module
    arguments = () if owner is module else (trainer, module)
    try:
        getattr(owner, hook)(*arguments)
    except Exception as error:
        if hook != _EPOCH_START and not isinstance(error, _LACKS_VALUES):
            raise  # It may have failed to write the final model.
        logger.log(
            # Stochastic weight averaging only fails to reset a setting of the trainer.
            logging.DEBUG if hasattr(owner, "swa_end") else logging.WARNING,
            "%s.%s raised %r at the resume, which continues without it. Save what it needs in "
            "on_save_checkpoint, or set %s = False on its class",
            *(type(owner).__name__, hook, error, _ATTRIBUTE),
        )


def _owners(trainer: Any) -> list[Any]:
    owners = (*trainer.callbacks, trainer.lightning_module)
    return [one for one in owners if not type(one).__module__.startswith("tierkeep.")]


def _saves_state(callback: Any) -> bool:
    return bool(_host.is_overridden("on_save_checkpoint", callback) or callback.state_dict())
