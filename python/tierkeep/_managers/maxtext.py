"""Lets MaxText offer the steps that tierkeep wants, beside those of its `checkpoint_period`.

Orbax's own policy declines them, so the native steps stay the same.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from collections.abc import Callable
from typing import Any

from tierkeep import _attach
from tierkeep._managers import plan, run

logger = logging.getLogger("tierkeep")

MODULE = "maxtext.common.checkpointing"


def patch() -> None:
    """Does nothing before MaxText is imported."""
    if MODULE in sys.modules:
        _patch(sys.modules[MODULE])


@functools.cache
def _patch(module: Any) -> None:
    is_due = getattr(module, "_should_save_checkpoint_at_step", None)
    parameters = ["checkpoint_manager", "step", "config", "force"]
    if is_due is None or list(inspect.signature(is_due).parameters) != parameters:
        logger.warning(
            "this release of MaxText offers its state only every checkpoint_period steps, so "
            "tierkeep saves no others: lower that setting, or use MaxText 0.2.7"
        )
        return
    module._should_save_checkpoint_at_step = functools.partial(_is_due, is_due)
    module.maybe_save_checkpoint = functools.partial(_maybe_save, module.maybe_save_checkpoint)


def _maybe_save(
    original: Callable[..., Any], checkpoint_manager: Any, *args: Any, **kwargs: Any
) -> Any:
    if not hasattr(checkpoint_manager, "tierkeep") and plan.current() is not None:
        _attach.warn_unprotected(
            "MaxText has no ordinary checkpoint manager: set enable_checkpointing=true, and turn "
            "off its emergency and multi-tier checkpointing"
        )
    return original(checkpoint_manager, *args, **kwargs)


def _is_due(
    original: Callable[..., bool], theirs: Any, step: int, config: Any, force: bool
) -> bool:
    is_native = original(theirs, step, config, force)
    manager = getattr(theirs, "tierkeep", None)
    if manager is None or (opened := run.of(manager)) is None:
        return is_native
    # MaxText refuses to resume at its last step, so that one counts only when it is native.
    manager.last_step = config.steps - 1
    if is_native:
        return True
    if 0 < step < manager.last_step:  # Orbax's policy would accept step 0.
        return opened.wants(manager, step)
    if manager.is_preempted(step):
        opened.stop()  # MaxText would exit with 0.
    return False
