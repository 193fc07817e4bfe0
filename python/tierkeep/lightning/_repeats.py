"""Decides which hooks a resume calls although Lightning would not, and calls them.

# Invariants

- A repeated hook runs on the real, restored objects.
- An `on_train_epoch_start` that has taken a `state_dict` is not repeated within that epoch. It
  would replace its snapshot of the epoch's first weights with later ones.
- A callback or a module overrules this with the attribute `tierkeep_repeat_hooks`.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any

import torch

from tierkeep._hosts._patches import replaced
from tierkeep.lightning import _host

logger = logging.getLogger("tierkeep")

_ATTRIBUTE = "tierkeep_repeat_hooks"
_EPOCH_START = "on_train_epoch_start"

#: What a hook raises if it finds no results of training steps.
_LACKS_VALUES = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class EpochStart:
    """The hooks at the start of the current epoch."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        #: The names of those that have taken a `state_dict`. Checkpoints store them.
        self.snapshots: list[str] = []

    def observe(self, start_epoch: Callable[[], None]) -> None:
        """Wraps the method of the loop that calls them."""
        with contextlib.ExitStack() as patches:
            for name, owner in self._candidates().items():
                # A hook may copy or pickle the module, so that gets no attribute.
                holder = type(owner) if owner is self._trainer.lightning_module else owner
                hook = self._observed(name, getattr(holder, _EPOCH_START))
                patches.enter_context(replaced(holder, **{_EPOCH_START: hook}))
            start_epoch()

    def to_repeat(self) -> list[Any]:
        """Whose hook a resume within the epoch calls again. All ranks must call this."""
        # Often only the first rank takes the snapshot, and the hook may call a collective.
        snapshots = self._trainer.strategy.broadcast(self.snapshots)
        owners = []
        for name, owner in self._candidates().items():
            # A callback that saves its state already has the effect of its hook.
            by_default = owner is self._trainer.lightning_module or not _saves_state(owner)
            if not getattr(owner, _ATTRIBUTE, by_default):
                continue
            if name not in snapshots or hasattr(owner, _ATTRIBUTE):
                owners.append(owner)
            elif self._trainer.is_global_zero:
                logger.warning(
                    "%s.%s has copied the weights that this epoch began with, so this resume does "
                    "not repeat it. If the rest of the epoch needs what it sets, set %s = True on "
                    "its class; False hides this message",
                    *(type(owner).__name__, _EPOCH_START, _ATTRIBUTE),
                )
        return owners

    def _candidates(self) -> dict[str, Any]:
        """The owners of such a hook, by names that are the same in each start."""
        trainer = self._trainer
        found: dict[str, Any] = {}
        for owner in _owners(trainer):
            has_hook = _host.is_overridden(_EPOCH_START, owner)
            if has_hook and owner is not trainer.progress_bar_callback:
                earlier = sum(type(one).__name__ == type(owner).__name__ for one in found.values())
                found[f"{type(owner).__name__} {earlier}"] = owner
        return found

    def _observed(self, name: str, hook: Callable[..., Any]) -> Callable[..., Any]:
        state_dict = torch.nn.Module.state_dict

        def noting(*args: Any, **kwargs: Any) -> Any:
            if name not in self.snapshots:
                self.snapshots.append(name)
            return state_dict(*args, **kwargs)

        def observed(*args: Any, **kwargs: Any) -> Any:
            self.snapshots = [other for other in self.snapshots if other != name]
            with replaced(torch.nn.Module, state_dict=noting):
                return hook(*args, **kwargs)

        return observed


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
