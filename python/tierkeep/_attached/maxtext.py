"""Lets MaxText offer the steps that tierkeep wants, beside those of its `checkpoint_period`.

Orbax's own policy declines them, so the native steps stay the same. MaxText's input must then
continue at a step that its folder lacks, or a warning says that it does not.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
import weakref
from collections.abc import Callable
from typing import Any

from tierkeep._base.settings._address import run_key
from tierkeep._job import launcher
from tierkeep._job.managers import plan, run

logger = logging.getLogger("tierkeep")

MODULE = "maxtext.common.checkpointing"
OLMO_MODULE = "maxtext.input_pipeline.olmo_grain_data_processing"

#: The attached managers, by their folders.
_managers: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()

#: The folders that have had a manager in this process.
_folders: set[str] = set()

#: Maps folders to the step that the OLMo input has started from.
_olmo_steps: dict[str, int] = {}

#: The managers whose job has had its input checked.
_checked: weakref.WeakSet[Any] = weakref.WeakSet()


def patch() -> None:
    """Does nothing before MaxText is imported."""
    if MODULE in sys.modules:
        _patch(sys.modules[MODULE])
    if hasattr(sys.modules.get(OLMO_MODULE), "_detect_resumed_step"):
        _patch_olmo(sys.modules[OLMO_MODULE])


def meet(manager: Any) -> None:
    """Called when `manager` has chosen its step. Some trainers have created their input by then."""
    started = None if manager.folder in _folders else _olmo_steps.get(manager.folder)
    _folders.add(manager.folder)
    _managers[manager.folder] = manager
    if started is not None and (step := manager.added()) and step.number != started:
        _warn(manager, _olmo_is_behind(step.number))


@functools.cache
def _patch_olmo(module: Any) -> None:
    module._detect_resumed_step = functools.partial(_olmo_step, module._detect_resumed_step)


def _olmo_step(original: Callable[[Any], int], config: Any) -> int:
    """The OLMo input saves no position. MaxText computes one from the names in its folder."""
    if not config.enable_checkpointing or not config.checkpoint_dir:
        return original(config)
    folder = run_key(str(config.checkpoint_dir).rstrip("/"))
    manager = _managers.get(folder)
    shown = None if manager is None else manager.shown()
    _olmo_steps[folder] = original(config) if shown is None else shown.number
    return _olmo_steps[folder]


def _olmo_is_behind(step: int) -> str:
    return (
        f"the weights resume from step {step}, but MaxText's olmo_grain input continues at its "
        "last native step, so data is repeated: use dataset_type=grain, or lower checkpoint_period"
    )


def input_warning(config: Any, step: int | None, olmo_step: int | None) -> str | None:
    """Why the input cannot follow tierkeep. `step` is the resumed one, unless that is native."""
    kind = getattr(config.dataset_type, "value", config.dataset_type)
    is_remote = all(
        getattr(config, name, False)
        for name in ("colocated_python_data_input", "enable_single_controller")
    )
    if kind == "grain" and is_remote and not getattr(config, "grain_use_elastic_iterator", False):
        return (
            "with colocated_python_data_input, other machines write Grain's position, so tierkeep "
            "cannot save it: set grain_use_elastic_iterator=true"
        )
    if step is None or kind in ("grain", "synthetic"):
        return None
    if kind == "olmo_grain":
        return None if olmo_step == step else _olmo_is_behind(step)
    if kind in ("hf", "tfds", "c4_mlperf"):
        return (
            f"the weights resume from step {step}, but the data starts over, because MaxText saves "
            f"no position for dataset_type={kind}, with or without tierkeep: use dataset_type=grain"
        )
    return (
        f"tierkeep does not know MaxText's dataset_type={kind}: check that the data continues at "
        f"step {step}, and not at the last native step"
    )


def _check_input(manager: Any, config: Any) -> None:
    """Call this before the manager is offered a step, while it still shows the resumed one."""
    if manager in _checked:
        return
    _checked.add(manager)
    added = manager.added()
    step = None if added is None else added.number
    if warning := input_warning(config, step, _olmo_steps.get(manager.folder)):
        _warn(manager, warning)


def _warn(manager: Any, text: str) -> None:
    if (opened := run.of(manager)) is not None:
        opened.warn(text)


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
        launcher.warn_unprotected(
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
    _check_input(manager, config)
    # MaxText refuses to resume at its last step, so that one counts only when it is native.
    manager.last_step = config.steps - 1
    if is_native:
        return True
    if 0 < step < manager.last_step:  # Orbax's policy would accept step 0.
        return opened.wants(manager, step)
    if manager.is_preempted(step):
        opened.stop()  # MaxText would exit with 0.
    return False
