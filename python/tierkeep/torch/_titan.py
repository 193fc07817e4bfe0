"""Makes a run keep the steps that torchtitan's `CheckpointManager` would keep.

The manager gives torch only the URL of a step, and later removes old steps through fsspec. Nobody
removes steps of a run: its retention does. So when the manager first touches a URL, tierkeep finds
it among the callers, and notes its `keep_latest_k` and `purge_exempt`.
"""

from __future__ import annotations

import functools
import inspect
import json
import logging
import os
import sys
from collections.abc import Callable
from typing import Any

from tierkeep._settings._address import keeping
from tierkeep._settings._names import place

logger = logging.getLogger("tierkeep")

#: Maps runs to how many steps they keep (0: all), as JSON. It is a variable of the environment,
#: because torch may make the writer in a child process.
_COUNTS = "_TIERKEEP_TORCHTITAN"

#: Maps runs to a function that says whether a step stays for ever.
_exempt: dict[str, Callable[[int], bool]] = {}


def notice() -> None:
    """Notes what the manager wants to keep, if one is among the callers."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("torchtitan."):
            caller: Any = frame.f_locals.get("self")
            if hasattr(caller, "keep_latest_k") and str(caller.folder).startswith("tierkeep://"):
                _note(caller)
                return
        frame = frame.f_back


def _note(manager: Any) -> None:
    run, count, counts = place(manager.folder).run, manager.keep_latest_k, _counts()
    is_exempt = getattr(manager, "purge_exempt", None)
    if is_exempt is not None and getattr(manager, "async_mode", None) == "async_with_pinned_mem":
        count = 0
        if run not in counts:
            logger.warning(
                "%s keeps all steps, because the process that saves with async_with_pinned_mem "
                "cannot call purge_exempt: use TIERKEEP_KEEP_EVERY in its place",
                run,
            )
    elif is_exempt is not None:
        _exempt[run] = is_exempt
    if counts.get(run) != count:
        os.environ[_COUNTS] = json.dumps({**counts, run: count})


def _counts() -> dict[str, int]:
    counts: dict[str, int] = json.loads(os.environ.get(_COUNTS, "{}"))
    return counts


def is_managed(path: str) -> bool:
    """Whether `path` is in a run that keeps what a manager wants."""
    return place(path).run in _counts()


def options(path: str) -> dict[str, Any]:
    """The arguments of a `StorageWriter` for `path`. Empty if the run has no manager."""
    notice()
    run, step = place(path)
    if not is_managed(path):
        _warn_if_missed(run)
        return {}
    is_exempt = step is not None and run in _exempt and _exempt[run](step)
    return keeping(run, _counts()[run] or None, {"pin": is_exempt})


@functools.cache
def _warn_if_missed(run: str) -> None:
    has_managers = any(
        name.startswith("torchtitan.components.checkpoint") for name in list(sys.modules)
    )
    has_default_retention = bool(keeping(run, None, {}))
    if has_managers and has_default_retention:
        logger.warning(
            "tierkeep has found no CheckpointManager of torchtitan for %s, so keep_latest_k and "
            "purge_exempt do not apply: set TIERKEEP_KEEP_LAST to the number of steps to keep",
            run,
        )
