"""Repeats `on_train_epoch_start` for a job that resumes within an epoch, which Lightning does not.

Such a hook often sets what no checkpoint has, such as a dropout rate or the accumulation.

# Invariants

- What the hook changes in weights, optimizers, schedulers and metrics is undone, because the
  checkpoint already has that effect.
- The hook of a callback or module that saves state of its own is not repeated.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

import torch

from tierkeep._hosts._patches import replaced
from tierkeep._restore._loads import copied
from tierkeep.lightning import _host

logger = logging.getLogger("tierkeep")

_HOOK = "on_train_epoch_start"


def repeat(trainer: Any) -> None:
    """Call it before loaders and random numbers are put back."""
    module = trainer.lightning_module
    owners = [one for one in (*trainer.callbacks, module) if _needs_it(one, trainer)]
    if not owners:
        return
    with _unchanged(trainer), replaced(module, log=lambda *_, **__: None):
        for owner in owners:
            try:
                getattr(owner, _HOOK)(*(() if owner is module else (trainer, module)))
            except Exception as error:  # It may need values of the epoch before.
                logger.warning(
                    "%s.%s raised %r at the resume. If the rest of this epoch needs what it sets, "
                    "save that in on_save_checkpoint",
                    *(type(owner).__name__, _HOOK, error),
                )


def _needs_it(owner: Any, trainer: Any) -> bool:
    if type(owner).__module__.startswith("tierkeep.") or owner is trainer.progress_bar_callback:
        return False
    if not _host.is_overridden(_HOOK, owner) or _host.is_overridden("on_save_checkpoint", owner):
        return False
    return owner is trainer.lightning_module or not owner.state_dict()


@contextlib.contextmanager
def _unchanged(trainer: Any) -> Iterator[None]:
    module, optimizers = trainer.lightning_module, trainer.optimizers
    trained = (one for one in module.parameters() if one.requires_grad)
    saved = module.state_dict().keys()
    names = [name for name, _ in module.named_buffers() if name in saved]
    weights = [(one, copied(one)) for one in trained]
    buffers = {name: copied(module.get_buffer(name)) for name in names}
    dicts = [one for it in optimizers for one in (vars(it), it.state, *it.param_groups)]
    dicts += [vars(config.scheduler) for config in trainer.lr_scheduler_configs]
    dicts += [vars(one) for one in module.modules() if hasattr(one, "_defaults")]  # torchmetrics
    before = [dict(one) for one in dicts]
    yield
    for now, old in zip(dicts, before, strict=True):
        now.update(old)
    weights += [(module.get_buffer(name), values) for name, values in buffers.items()]
    with torch.no_grad():
        for tensor, values in weights:
            tensor.copy_(copied(values, back=True))
