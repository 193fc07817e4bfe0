"""Attaches to torchtitan's checkpoint manager, whose `save` the trainer calls after every step.

A state is saved and loaded as DCP does it: each entry's `state_dict()` is filled, and then given to
its `load_state_dict`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import pickle
import re
import sys
import weakref
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from tierkeep._job import edits, launcher
from tierkeep._job.managers import base, plan, run
from tierkeep._job.managers.entries import fill_entries
from tierkeep._job.patches import replaced
from tierkeep._restore._request import Request
from tierkeep._state import _pickles
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError

#: The modules and names of the manager's class, newest release first.
CLASSES = {
    "torchtitan.components.checkpointer": "BaseCheckpointManager",
    "torchtitan.components.checkpoint": "CheckpointManager",
}
_PARAMETERS = {
    "load": ["self", "step"],
    "save": ["self", "curr_step", "last_step"],
    "close": ["self"],
}
_ATTRIBUTES = (
    "states",
    "folder",
    "exclude_from_loading",
    "_find_load_step",
    "_create_checkpoint_id",
)
#: What `_load_through` needs. Releases before 0.4 have `dcp_load` instead.
_LOADING = ("_load_checkpoint", "_is_resumable_checkpoint", "_storage")
_SCALARS = (type(None), bool, int, float, str)
#: The keys of bytes that torchtitan's data loaders unpickle themselves.
_NESTED_PICKLE = re.compile(r"hf|dp_rank_[0-9]+")

_patched: set[type] = set()


def patch() -> None:
    """Wraps the manager's methods. Its module must have been imported.

    Raises:
        InvalidError: this release has another manager.
    """
    classes = (getattr(sys.modules.get(module), name, None) for module, name in CLASSES.items())
    cls = next(filter(None, classes), None)
    if cls is None:
        raise _unsupported("has moved")
    if cls in _patched:
        return
    for name, parameters in _PARAMETERS.items():
        method = getattr(cls, name, None)
        if method is None or list(inspect.signature(method).parameters) != parameters:
            raise _unsupported(f"has no method {name}({', '.join(parameters[1:])})")
    _patched.add(cls)
    cls.load = functools.partialmethod(_load, cls.load)
    cls.save = functools.partialmethod(_save, cls.save)
    cls.close = functools.partialmethod(_close, cls.close)


def _unsupported(why: str) -> InvalidError:
    return InvalidError(
        f"tierkeep cannot attach to this release of torchtitan, whose checkpoint manager {why}: "
        "upgrade tierkeep, or use torchtitan 0.4 or 0.5"
    )


class _Manager(base.Manager):
    def __init__(self, theirs: Any) -> None:
        super().__init__(type(theirs).__name__, str(theirs.folder).removeprefix("tierkeep://"))
        self._theirs = weakref.proxy(theirs)

    def newest_native(self) -> int | None:
        step: int = self._theirs._find_load_step()
        return None if step < 0 else step

    def native_steps(self) -> list[int]:
        if self.newest_native() is None:  # The folder may not exist.
            return []
        names = getattr(self._theirs, "_storage", os).listdir(self._theirs.folder)
        matches = (re.fullmatch(r"step-([0-9]+)", name) for name in names)
        steps = {int(match[1]) for match in matches if match}
        return sorted(step for step in steps if _is_native(self._theirs, step))

    def name_of(self, step: int) -> str:
        return str(os.path.basename(self._theirs._create_checkpoint_id(step)))

    def wait(self) -> None:
        if (future := getattr(self._theirs, "save_future", None)) is not None:
            future.result()


def _attached(theirs: Any) -> _Manager | None:
    """Attaches at the first load or save. All ranks make that call."""
    if "tierkeep" not in vars(theirs):
        theirs.tierkeep = _join(theirs)
    manager: _Manager | None = theirs.tierkeep
    return manager


def _join(theirs: Any) -> _Manager | None:
    if plan.current() is None or getattr(theirs, "load_only", False):
        return None
    if not getattr(theirs, "enable", True):
        launcher.warn_unprotected(launcher.TITAN_IS_OFF)
        return None
    if getattr(theirs, "ft_manager", None) is not None:
        launcher.warn_unprotected(
            "TorchFT's replica groups cannot share a run: use its own recovery"
        )
        return None
    is_old = hasattr(theirs, "dcp_load") and not hasattr(theirs, "_load_checkpoint")
    for name in _ATTRIBUTES if is_old else (*_ATTRIBUTES, *_LOADING):
        if not hasattr(theirs, name):
            raise _unsupported(f"has no attribute {name}")
    manager = _Manager(theirs)
    if str(theirs.folder).startswith("tierkeep://"):
        run.leave_to_adapter(manager)
        return None
    run.join(manager)
    return manager


# -- saving ----------------------------------------------------------------------------------


def _save(
    theirs: Any, original: Callable[..., Any], curr_step: int, last_step: bool = False
) -> Any:
    native = functools.partial(original, theirs, curr_step, last_step)
    manager = _attached(theirs)
    if manager is None or (opened := run.of(manager)) is None:
        return native()
    state = functools.partial(_state, theirs.states, opened.job.facts.allow_pickle)
    if curr_step == 0:  # A seed checkpoint has only the model.
        run.note_load(manager, 0)
        return native()
    if not last_step:
        return opened.save(manager, curr_step, state, native)
    result = native()
    manager.wait()
    opened.save_last(manager, curr_step, state)
    return result


def _close(
    theirs: Any, original: Callable[..., None], is_exiting: Callable[[], bool] = sys.is_finalizing
) -> None:
    """`__del__` calls this too, even after Python has closed the run and emptied this module."""
    try:
        original(theirs)
    finally:
        manager = vars(theirs).get("tierkeep")
        if manager is not None and not is_exiting():
            run.leave(manager)


@torch.no_grad()
def _state(entries: Mapping[str, Any], allowed: Collection[str]) -> dict[str, Any]:
    state = {}
    for name, entry in entries.items():
        values = entry.state_dict() if hasattr(entry, "state_dict") else entry
        state[name] = _encoded(values, allowed, is_entry=True)
    return state


def _encoded(value: Any, allowed: Collection[str], *, is_entry: bool = False) -> Any:
    """`value` in new containers. As in DCP, other values than tensors and scalars are pickled."""
    if isinstance(value, torch.Tensor) or type(value) in _SCALARS:
        return value
    if isinstance(value, Mapping) and (is_entry or _has_tensor(value)):
        return {key: _encoded(item, allowed) for key, item in value.items()}
    if isinstance(value, list) and _has_tensor(value):
        return [_encoded(item, allowed) for item in value]
    return _pickles.dumps(value, allowed, is_portable=True)  # An export passes it on.


def _has_tensor(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_has_tensor, value.values()))
    if isinstance(value, list):
        return any(map(_has_tensor, value))
    return isinstance(value, torch.Tensor)


def _decoded(value: Any, allowed: Collection[str]) -> Any:
    if isinstance(value, dict):
        return {key: _decoded(item, allowed) for key, item in value.items()}
    if isinstance(value, list):
        return [_decoded(item, allowed) for item in value]
    return _pickles.unpickle(value, allowed) if isinstance(value, bytes) else value


def _check_nested_pickles(values: Any, allowed: Collection[str]) -> None:
    """Raises `InvalidError` if a data loader would unpickle a name that is not `allowed`."""
    pending: list[tuple[Any, Any]] = [(None, values)]
    seen: dict[int, Any] = {}
    while pending:
        key, value = pending.pop()
        if isinstance(value, bytes | bytearray) and _NESTED_PICKLE.fullmatch(str(key)):
            with contextlib.suppress(pickle.UnpicklingError, EOFError):  # They are other data.
                pending.append((None, _pickles.unpickle(bytes(value), allowed)))
        elif isinstance(value, dict | list | tuple | deque) and id(value) not in seen:
            seen[id(value)] = value
            pending.extend(value.items() if isinstance(value, dict) else enumerate(value))


# -- loading ---------------------------------------------------------------------------------


def _load(theirs: Any, original: Callable[..., Any], step: int = -1) -> Any:
    manager = _attached(theirs)
    if manager is None or (opened := run.of(manager)) is None:
        return original(theirs, step)
    newest = opened.found(manager)
    tuned = {
        "optimizer": list(getattr(theirs.states.get("optimizer"), "optimizers", ())),
        "lr_scheduler": list(getattr(theirs.states.get("lr_scheduler"), "schedulers", ())),
    }
    edits.before_native_load(opened.job, tuned)
    result = _load_step(theirs, original, step, manager, opened)
    if result and newest is not None and edits.record_of(opened.job, newest) is not None:
        edits.after_native_load(opened.job, tuned, newest, Request().checked().apply_changes)
    return result


def _load_step(
    theirs: Any, original: Callable[..., Any], step: int, manager: _Manager, opened: run.Run
) -> Any:
    if step == -1:
        found = opened.shown(manager)
    else:
        found = None if _is_native(theirs, step) else opened.older(manager, step)
    if found is None:
        result = original(theirs, step)
        loaded = manager.newest_native() if step == -1 else step
        if loaded is not None and _is_native(theirs, loaded):
            run.note_load(manager, loaded)
        return result
    fill = functools.partial(_fill, opened, found)
    if hasattr(theirs, "_load_checkpoint"):
        _load_through(theirs, original, found.step, fill)
    else:  # Before torchtitan 0.4, a resume does nothing else.
        excluded = theirs.exclude_from_loading
        fill({name: entry for name, entry in theirs.states.items() if name not in excluded})
    run.note_load(manager, found.step)
    return True


def _is_native(theirs: Any, step: int) -> bool:
    path = theirs._create_checkpoint_id(step)
    if hasattr(theirs, "_is_resumable_checkpoint"):
        return bool(theirs._is_resumable_checkpoint(path))
    return "://" in path or os.path.isfile(f"{path}/.metadata")


@torch.no_grad()
def _fill(opened: run.Run, found: Found, entries: Mapping[str, Any]) -> None:
    allowed = opened.job.facts.allow_pickle
    state = fill_entries(opened.job, found, _state(entries, allowed), cast=True)
    for name, entry in entries.items():
        values = _decoded(state[name], allowed)
        _check_nested_pickles(values, allowed)
        if hasattr(entry, "load_state_dict"):
            entry.load_state_dict(values)
        elif isinstance(entry, dict):
            entry.update(values)


class _StorageWith:
    """The manager's storage, with some more folders."""

    def __init__(self, storage: Any, *folders: str) -> None:
        self._storage = storage
        self._folders = folders

    def isdir(self, path: str) -> bool:
        return path in self._folders or bool(self._storage.isdir(path))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)


def _load_through(
    theirs: Any, original: Callable[..., Any], step: int, fill: Callable[[Any], None]
) -> None:
    """Runs the manager's own `load` as if `step` were in its folder, and supplies only the values.
    So it still chooses the entries, loads frozen weights from their base, and seeds the EMA.
    """
    path = theirs._create_checkpoint_id(step)
    is_resumable = theirs._is_resumable_checkpoint
    load_checkpoint = theirs._load_checkpoint
    is_filled = False

    def load(states: Any, checkpoint_id: str, **options: Any) -> None:
        nonlocal is_filled
        if checkpoint_id == path:
            fill(states)
            is_filled = True
        else:
            load_checkpoint(states, checkpoint_id, **options)

    with replaced(
        theirs,
        _storage=_StorageWith(theirs._storage, theirs.folder, path),
        _is_resumable_checkpoint=lambda folder: folder == path or is_resumable(folder),
        _load_checkpoint=load,
    ):
        original(theirs, step)
    if not is_filled:
        raise _unsupported("does not load through _load_checkpoint")
