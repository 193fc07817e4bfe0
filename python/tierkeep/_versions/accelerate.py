"""The differences between the releases of Accelerate."""

from __future__ import annotations

import functools
from typing import Any

from accelerate.data_loader import DataLoaderShard


def is_fsdp2(accelerator: Any) -> bool:
    """Whether the accelerator uses FSDP2. Before 1.6, there is only FSDP1."""
    return bool(getattr(accelerator, "is_fsdp2", False))


def keep_epoch_when_skipping(module: Any) -> None:
    """Fixes the `skip_first_batches` that `module` has imported. In older releases its loader is at
    epoch 0, so a job that resumes within a later epoch would read its rows in the wrong order.
    """
    skip = getattr(module, "skip_first_batches", None)
    if skip is not None and getattr(skip, "func", None) is not _skip_within_epoch:
        module.skip_first_batches = functools.partial(_skip_within_epoch, skip)


def _skip_within_epoch(skip: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    rest = skip(dataloader, *args, **kwargs)
    if hasattr(dataloader, "iteration"):
        rest.iteration = dataloader.iteration
    return rest


def fix_loader_positions() -> None:
    """With several ranks, older releases subtract batches from the position of a stateful loader
    that has not read ahead. A resumed job would train on them again.
    """
    if "adjust_state_dict_for_prefetch" not in vars(DataLoaderShard):
        DataLoaderShard.adjust_state_dict_for_prefetch = lambda _: None
