"""The private names of Accelerate that tierkeep uses, and the differences between its releases."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from tierkeep._base._changes import Changes
from tierkeep._base.settings._versions import require_names


def check_accelerator(accelerator: Any) -> None:
    """Raises if Accelerate lacks a name that the `Keeper` uses."""
    lists = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects")
    hooks = ("_save_model_state_pre_hook", "_load_model_state_pre_hook")
    require_names("accelerate", accelerator, "step", *lists, *hooks)


class Prepared(NamedTuple):
    """The objects that a script has prepared, or registered for checkpointing."""

    models: list[Any]
    optimizers: list[Any]
    schedulers: list[Any]
    loaders: list[Any]
    custom: list[Any]


def prepared(acc: Any) -> Prepared:
    return Prepared(
        acc._models, acc._optimizers, acc._schedulers, acc._dataloaders, acc._custom_objects
    )


def save_hooks(accelerator: Any) -> list[Callable[..., None]]:
    return list(accelerator._save_model_state_pre_hook.values())


def load_hooks(accelerator: Any) -> list[Callable[..., None]]:
    return list(accelerator._load_model_state_pre_hook.values())


def keep_epoch_when_skipping(changes: Changes, module: Any) -> None:
    """Fixes the `skip_first_batches` that `module` has imported. In older releases its loader is at
    epoch 0, so a job that resumes within a later epoch would read its rows in the wrong order.
    """
    name = "skip_first_batches"
    if hasattr(module, name):
        changes.patch(module, name, lambda skip: functools.partial(_skip_within_epoch, skip))


def _skip_within_epoch(skip: Any, dataloader: Any, num_batches: int = 0, **more: Any) -> Any:
    if isinstance(dataloader, list | tuple):  # Accelerate can skip only in a DataLoader.
        return dataloader[num_batches:]
    rest = skip(dataloader, num_batches, **more)
    if hasattr(dataloader, "iteration"):
        rest.iteration = dataloader.iteration
    return rest
