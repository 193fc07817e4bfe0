"""`orbax.checkpoint.v1.training.Checkpointer`. Its other saves and loads call the ones here."""

from __future__ import annotations

import asyncio
import contextvars
import functools
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint.experimental.v1 as ocp

from tierkeep._attached.orbax import manager as common
from tierkeep._attached.orbax.items import Item, Step, Tree, Wanted
from tierkeep._attached.orbax.manager import Manager
from tierkeep._attached.orbax.trees import Target
from tierkeep._base.settings import _versions
from tierkeep.orbax import PyTreeHandler, _compat

with _versions.importing("attaching to Orbax's v1 Checkpointer", "orbax-checkpoint"):
    registration, types = _compat.handler_modules()

Native = Callable[[], Any]


def construct(original: Callable[..., None], theirs: Any, *args: Any, **kwargs: Any) -> None:
    """In place of the manager's constructor."""
    _patch()
    common.construct(
        theirs, lambda: original(theirs, *args, **kwargs), lambda: _compat.manager_of(theirs)
    )


@functools.cache
def _patch() -> None:
    _versions.require("orbax-checkpoint", "0.12", "attaching to Orbax's v1 Checkpointer")
    cls = ocp.training.Checkpointer
    common.wrap(cls, "checkpoints", _checkpoints)
    common.wrap(cls, "latest", _latest)
    common.wrap(cls, "directory", common.directory)
    common.wrap(cls, "metadata", _metadata)
    common.wrap(cls, "checkpointables_metadata", _all_metadata)
    common.wrap(cls, "load_checkpointables", _load)
    common.wrap(cls, "save_checkpointables_async", _save)
    common.wrap(cls, "should_save", common.should_save)
    common.wrap(cls, "close", common.close)
    if hasattr(cls, "delete"):
        common.wrap(cls, "delete", _delete)


def _number(step: Any) -> int | None:
    return None if step is None else int(getattr(step, "step", step))


def _described(step: Step, metadata: Any = None) -> Any:
    return ocp.training.CheckpointMetadata(
        step.number,
        path=step.folder,
        metadata=metadata,
        commit_timestamp_nsecs=step.found.meta["saved_unix_ms"] * 1_000_000,
        **step.arguments,
    )


def _checkpoints(manager: Manager, theirs: Any, native: Native) -> Any:
    visible = [checkpoint for checkpoint in native() if manager.is_visible(checkpoint.step)]
    added = manager.added()
    return visible if added is None else [*visible, _described(added)]


def _latest(manager: Manager, theirs: Any, native: Native) -> Any:
    return native() if manager.shown() is None else theirs.checkpoints[-1]


def _all_metadata(manager: Manager, theirs: Any, native: Native, step: Any) -> Any:
    added = manager.added()
    if added is None or _number(step) not in (None, added.number):
        return native()
    return _described(added, added.metadata())


def _metadata(manager: Manager, theirs: Any, native: Native, step: Any) -> Any:
    added = manager.added()
    if added is None or _number(step) not in (None, added.number):
        return native()
    trees = {name: tree for name, tree in sorted(added.metadata().items()) if added.is_tree(name)}
    return _described(added, trees.get("state", next(iter(trees.values()), None)))


def _delete(manager: Manager, theirs: Any, native: Native, step: Any) -> Any:
    return manager.delete(getattr(step, "step", step)) or native()


def _finished(context: Any, start: Callable[[], Awaitable[Awaitable[Any]]]) -> Any:
    """Runs both phases of a handler's save or load. The script may have an event loop already."""

    async def both() -> Any:
        return await (await start())

    with context, ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.copy_context().run, asyncio.run, both()).result()


# -- saving ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Created:
    """Orbax's `PathAwaitingCreation` for a folder that exists."""

    path: Any

    def __truediv__(self, name: str) -> _Created:
        return _Created(self.path / name)

    async def await_creation(self) -> Any:
        return self.path


def _save(
    manager: Manager,
    theirs: Any,
    native: Native,
    step: int,
    checkpointables: dict[str, Any],
    force: bool,
    metrics: Any,
    custom_metadata: Any,
) -> Any:
    def describe() -> dict[str, Item]:
        context = _compat.current_context(theirs)
        return {name: _item(context, name, value) for name, value in checkpointables.items()}

    arguments = {"metrics": metrics, "custom_metadata": custom_metadata}
    return manager.save(int(step), describe, arguments, native, is_forced=bool(force))


def _item(context: Any, name: str, value: Any) -> Item:
    with context:
        registry = context.checkpointables_options.registry
        handler = registration.resolve_handler_for_save(registry, value, name=name)
    kind = types.typestr(type(handler))
    if isinstance(handler, PyTreeHandler):
        raise common.UsesAdapterError
    if type(handler) is ocp.handlers.PyTreeHandler:
        return Tree(value, kind)

    def write(folder: Any) -> None:
        _finished(context, lambda: handler.save(_Created(folder), value))

    return common.files_item(name, value, write, kind)


# -- loading ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Copy:
    """Saves the files of a stateful item again. An object that was made to load may not save."""

    source: Path

    async def save(self, directory: Any) -> Awaitable[None]:
        return self._write(directory)

    async def _write(self, directory: Any) -> None:
        folder = await directory.await_creation()
        for path in self.source.rglob("*") if jax.process_index() == 0 else ():
            if path.is_file():
                target = folder / str(path.relative_to(self.source))
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(path.read_bytes())

    async def load(self, directory: Any) -> Awaitable[None]:
        raise TypeError("the script's own object loads these files")


def _load(
    manager: Manager, theirs: Any, native: Native, step: Any, abstract_checkpointables: Any
) -> Any:
    ours = manager.find(_number(step))
    if ours is None:
        return manager.load_native(_number(step), native)

    def save_natively(restored: dict[str, Any]) -> None:
        values = dict(restored)
        for name, value in restored.items():
            if isinstance(value, ocp.StatefulCheckpointable):
                values[name] = _Copy(Path(ours.folder, name))
        theirs.save_checkpointables(ours.number, values, force=True, **ours.arguments)

    context = _compat.current_context(theirs)
    targets = getattr(abstract_checkpointables, "metadata", abstract_checkpointables)
    targets = targets or dict.fromkeys(ours.handlers)
    wanted = {name: _wanted(context, ours, name, target) for name, target in targets.items()}
    return manager.load(ours, wanted, save_natively)


def _wanted(context: Any, step: Step, name: str, target: Any) -> Wanted:
    if step.is_tree(name):
        if isinstance(target, ocp.training.CheckpointMetadata):
            target = target.metadata
        return Target(target, target, context.pytree_options.loading.partial_load)
    with context:
        handler = registration.resolve_handler_for_load(
            context.checkpointables_options.registry,
            target,
            name=name,
            handler_typestr=step.handlers[name],
        )
    return lambda folder: _finished(context, lambda: handler.load(folder, target))
