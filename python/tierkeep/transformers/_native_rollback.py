"""Lets `rollback_to` use a checkpoint of the Trainer, which often keeps older steps than a run."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any

from tierkeep._checkpointer import Checkpointer, driver
from tierkeep._job.patches import wrapped
from tierkeep._torch import _rates
from tierkeep.errors import TierkeepError
from tierkeep.transformers._own_checkpoints import OwnCheckpoints

logger = logging.getLogger("tierkeep")


def folder_for(ckpt: Checkpointer, own: OwnCheckpoints, step: int, named: str | None) -> str | None:
    """The Trainer's checkpoint of `step`, if the run lacks that step. All ranks call this."""

    def choose(_: object) -> str | None:
        folder = own.at(step, named)
        if folder is not None:
            with contextlib.suppress(TierkeepError):  # The resume deals with a silent tier.
                if any(it.step == step and it.complete and it.in_lineage for it in ckpt.steps()):
                    return None
        return folder

    driver(ckpt).reader()  # The ranks set up their nodes together.
    chosen: str | None = driver(ckpt).decide(lambda: None, choose)
    return chosen


def keep_new_settings(trainer: Any, undo: contextlib.ExitStack) -> None:
    """Keeps the script's learning rate and other settings when the Trainer loads its optimizer."""

    def around(load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        optimizer = trainer.optimizer
        groups = [dict(group) for group in optimizer.param_groups]
        load(*args, **kwargs)
        for index, (ours, saved) in enumerate(zip(groups, optimizer.param_groups, strict=False)):
            for name in ours.keys() & {"weight_decay", "betas", "eps"}:
                saved[name] = ours[name]
            rate = _rates.kept(optimizer, index, ours, saved)
            if rate is None and ours["lr"] != saved["lr"]:
                _warn_of_rate(trainer)
            elif rate is not None and rate.initial != saved["initial_lr"]:
                _rates.put([rate], [trainer.lr_scheduler])

    if trainer.is_deepspeed_enabled:
        _warn_of_rate(trainer)
    else:
        undo.enter_context(wrapped(trainer, "_load_optimizer_and_scheduler", around))


def _warn_of_rate(trainer: Any) -> None:
    if trainer.is_world_process_zero():
        logger.warning("only the Trainer's checkpoint has this step, so its learning rate applies")
