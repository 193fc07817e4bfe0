"""Decides which hooks a resume calls although Lightning would not, and calls them.

A callback or a module can decide that itself, with the attribute `tierkeep_repeat_hooks`.
"""

from __future__ import annotations

import logging
from typing import Any

from tierkeep._hosts import _overrides
from tierkeep._notes import add_note
from tierkeep.lightning import _host

logger = logging.getLogger("tierkeep")

_ATTRIBUTE = "tierkeep_repeat_hooks"

#: What a hook of Lightning's own callbacks raises if it finds no results of training steps.
_LACKS_VALUES = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


def of_epoch_start(trainer: Any) -> list[Any]:
    """Whose `on_train_epoch_start` a resume within an epoch repeats. A resume from Lightning's own
    checkpoint of the epoch before would call it again too.
    """
    owners = []
    for owner in _owners(trainer):
        has_hook = _host.is_overridden("on_train_epoch_start", owner)
        if not has_hook or owner is trainer.progress_bar_callback:
            continue
        by_default = owner is trainer.lightning_module or not _saves_state(owner)
        if getattr(owner, _ATTRIBUTE, by_default):
            owners.append(owner)
    return owners


def of_finished_job(trainer: Any) -> list[Any]:
    """Whose `on_train_start` and `on_train_end` run in a job without a step left. An object that
    saves no state has seen no training, and could replace the job's results with empty ones.
    """
    owners = []
    skipped = []
    for owner in _owners(trainer):
        has_own_hooks = _overrides.names([owner], "on_train_start", "on_train_end")
        if getattr(owner, _ATTRIBUTE, not has_own_hooks or _saves_state(owner)):
            owners.append(owner)
        elif not hasattr(owner, _ATTRIBUTE):
            skipped += _overrides.names([owner], "on_train_end")
    if skipped and trainer.is_global_zero:
        logger.warning(
            "this job has no step left, so as in Lightning it does not call %s. If that hook makes "
            "or writes the final model, set %s = True on its class and start the job again",
            *(", ".join(skipped), _ATTRIBUTE),
        )
    return owners


def call(trainer: Any, owner: Any, hook: str) -> None:
    """An exception in the script's hook ends the job, which could otherwise get wrong weights."""
    module = trainer.lightning_module
    arguments = () if owner is module else (trainer, module)
    name = f"{type(owner).__name__}.{hook}"
    try:
        getattr(owner, hook)(*arguments)
    except Exception as error:
        if _overrides.of(owner, hook) or not isinstance(error, _LACKS_VALUES):
            add_note(
                error,
                f"tierkeep has called {name} again for this resume. Save what it needs in "
                f"on_save_checkpoint, or set {_ATTRIBUTE} = False on that class",
            )
            raise
        # Stochastic weight averaging only fails to reset a setting of the trainer.
        level = logging.DEBUG if hasattr(owner, "swa_end") else logging.WARNING
        logger.log(level, "%s raised %r at the resume, which continues without it", name, error)


def _owners(trainer: Any) -> list[Any]:
    owners = (*trainer.callbacks, trainer.lightning_module)
    return [one for one in owners if not _is_ours(one)]


def _is_ours(owner: Any) -> bool:
    return any(base.__module__.startswith("tierkeep.") for base in type(owner).__mro__)


def _saves_state(owner: Any) -> bool:
    has_state_dict = isinstance(owner, _host.Callback) and owner.state_dict()
    return bool(has_state_dict or _host.is_overridden("on_save_checkpoint", owner))
