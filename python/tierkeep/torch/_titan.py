"""Makes a run keep the steps that torchtitan's `CheckpointManager` would keep.

The manager gives torch only the URL of a step, and later removes old steps through fsspec. Nobody
removes steps of a run: its retention does. So tierkeep wraps the manager's `save`, and notes its
`keep_latest_k` and `purge_exempt` there. fsspec imports tierkeep only when a manager first uses the
URL, perhaps inside `save`, so the instances that exist by then are noted too.
"""

from __future__ import annotations

import functools
import gc
import json
import logging
import os
import sys
from collections.abc import Callable
from typing import Any

from tierkeep._base.settings._names import place
from tierkeep._base.settings._retention import keeping

logger = logging.getLogger("tierkeep")

#: Where the releases of torchtitan have their `CheckpointManager`.
_MODULES = (
    "torchtitan.components.checkpoint",
    "torchtitan.components.checkpointer",
    "torchtitan.components.checkpointer.dcp",
)

#: Maps runs to how many steps they keep (0: all), as JSON. It is a variable of the environment,
#: because torch may make the writer in a child process.
_COUNTS = "_TIERKEEP_TORCHTITAN"

#: Maps runs to a function that says whether a step stays for ever.
_exempt: dict[str, Callable[[int], bool]] = {}

#: The manager classes whose `save` is wrapped.
_wrapped: set[type] = set()


def notice() -> None:
    """Follows the managers of torchtitan, if the process has imported them."""
    for name in _MODULES:
        kind = getattr(sys.modules.get(name), "CheckpointManager", None)
        if kind is None or kind in _wrapped or not hasattr(kind, "save"):
            continue
        _wrapped.add(kind)
        _wrap_save(kind)
        for instance in gc.get_referrers(*_with_subclasses(kind)):
            if issubclass(type(instance), kind):
                _note(instance)


def _with_subclasses(kind: Any) -> list[type]:
    kinds = [kind]
    for subclass in kind.__subclasses__():
        kinds += _with_subclasses(subclass)
    return kinds


def _wrap_save(kind: Any) -> None:
    save = vars(kind).get("save")

    @functools.wraps(kind.save)
    def note_and_save(manager: Any, *args: Any, **kwargs: Any) -> Any:
        _note(manager)
        if save is None:  # Looked up now, because others may wrap the base class later.
            return super(kind, manager).save(*args, **kwargs)
        return save(manager, *args, **kwargs)

    kind.save = note_and_save


def _note(manager: Any) -> None:
    has_url = str(getattr(manager, "folder", "")).startswith("tierkeep://")
    if not has_url or not hasattr(manager, "keep_latest_k"):
        return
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
        return {}
    is_exempt = step is not None and run in _exempt and _exempt[run](step)
    return keeping(_counts()[run], {"pin": is_exempt})
