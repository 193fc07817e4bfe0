"""Hides a manager's newest steps if they were lost with a machine, so that it resumes before them.

A script takes its step counter from `latest_step`, so `restore` cannot return an older step in
their place. The run is read only if a handler lets Orbax commit before the most durable tier.
"""

from __future__ import annotations

import functools
from typing import Any

import orbax.checkpoint as ocp
from etils import epath

from tierkeep._base.settings._address import run_key
from tierkeep._job import placeholders
from tierkeep.errors import CheckpointNotFoundError, TierkeepError
from tierkeep.orbax import _cleanup, _compat, _deletions, _levels, _places, _steps

#: The settings of this process's newest handler for each run. None is the run in the default place.
_handlers: dict[str | None, _steps.HandlerSettings] = {
    None: _steps.HandlerSettings(None, None, 0.0, 0, {})
}


def note(how: _steps.HandlerSettings) -> None:
    """Notes the settings of a handler, which the run must be read with."""
    _handlers[how.run and run_key(how.run)] = how


def guard() -> None:
    """Makes every manager spare runs, hide lost steps, and keep the steps that it then needs."""
    make = ocp.CheckpointManager.__init__

    @functools.wraps(make)
    def make_and_guard(self: Any, directory: Any, *args: Any, **kwargs: Any) -> None:
        options = kwargs.get("options", args[1] if len(args) > 1 else None)
        if getattr(options, "cleanup_tmp_directories", False):
            runs = [how.run for how in _handlers.values() if how.run]
            _cleanup.mark_existing(epath.Path(directory), runs)
        make(self, directory, *args, **kwargs)
        _compat.wrap_deleter(self, _deletions.Deleter)

    ocp.CheckpointManager.__init__ = make_and_guard
    _compat.filter_listed_steps(ocp.CheckpointManager, _without_lost)


def _without_lost(manager: Any, infos: list[Any]) -> list[Any]:
    """If no step is left, the storage may only be unmounted, and `restore` reports that."""
    may_be_early = any(_levels.may_be_early(how.level, how.options) for how in _handlers.values())
    if not may_be_early or _compat.options_of(manager).read_only:
        return infos
    for count in range(len(infos), 0, -1):
        step = infos[count - 1].step
        if not _is_lost(manager.directory / _compat.step_name(manager, step)):
            if count < len(infos) and ocp.multihost.process_index() == 0:
                placeholders.warn_of_loss(str(manager.directory), infos[-1].step, step)
            return infos[:count]
    return infos


def _is_lost(directory: epath.Path) -> bool:
    try:
        for item in (directory, *(path for path in directory.iterdir() if path.is_dir())):
            if (reference := _places.read(item)) is not None:
                _steps.find(reference, _handlers.get(run_key(reference.run), _handlers[None]))
    except CheckpointNotFoundError:
        return True
    except (TierkeepError, OSError):
        return False  # `restore` reports it.
    return False
