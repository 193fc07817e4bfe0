"""`PyTreeHandler` and `context`: for Orbax's new API, `orbax.checkpoint.experimental.v1`."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Mapping
from typing import Any, ClassVar

import orbax.checkpoint.experimental.v1 as ocp
from etils import epath

from tierkeep._base.settings import _versions
from tierkeep._job.checkpointer import Level
from tierkeep.orbax import _compat, _lost, _places, _steps, _trees

# The name of the tree that Orbax's `save` and `load` are about.
_STATE = "state"


class PyTreeHandler:
    """A handler for Orbax's v1 API that saves trees of arrays to a tierkeep run, as `Handler` does.

    Orbax creates its handlers itself, so you cannot pass arguments to this class. To change the
    settings, define a subclass that sets `run`, `level`, `timeout_s` or `options`, which mean the
    same as the arguments of `Handler`.

        class Quick(tierkeep.orbax.PyTreeHandler):
            level = "ram"

        with tierkeep.orbax.context(Quick): ...

    Each path that you save to must end in the step number, as in `/ckpt/gpt/100`. After a save, the
    process keeps the run open for further saves until the process ends, or until you call
    `tierkeep.orbax.close_all()`.
    """

    __module__ = "tierkeep.orbax"  # Part of the name by which Orbax finds it again.

    #: As the arguments of `Handler`.
    run: ClassVar[str | None] = None
    level: ClassVar[Level | None] = None
    timeout_s: ClassVar[float] = 1800.0
    options: ClassVar[Mapping[str, Any]] = {}

    async def save(self, directory: Any, checkpointable: Any) -> Awaitable[None]:
        """Copies the arrays into RAM. Orbax may commit after the returned awaitable has ended."""
        how = self._how()._replace(
            primary_host=_compat.current_context().multiprocessing_options.primary_host
        )
        commit = _steps.save(epath.Path(directory.path), checkpointable, how)
        return self._commit(commit, directory)

    async def _commit(self, commit: _steps.Commit, directory: Any) -> None:
        where = epath.Path(await directory.await_creation())
        await commit.finish(where)
        if commit.known.how.is_primary:
            # Orbax's `load` accepts a directory as a tree only if it has this file. If Orbax's own
            # handler reads it without ours, it finds no tree there.
            (where / "_METADATA").write_text(json.dumps({"handler": "tierkeep.orbax"}))

    async def load(self, directory: Any, abstract_checkpointable: Any = None) -> Awaitable[Any]:
        """Returns a new tree. If Orbax itself has saved the directory, Orbax loads it."""
        where = epath.Path(directory)
        if (saved := _places.read(where)) is None:
            theirs: Awaitable[Any] = await ocp.handlers.PyTreeHandler().load(
                directory, abstract_checkpointable
            )
            return theirs
        partial = _compat.current_context().pytree_options.loading.partial_load

        async def restore() -> Any:
            return _steps.restore(where, saved, self._how(), abstract_checkpointable, partial)

        return restore()

    async def metadata(self, directory: Any) -> Any:
        """The tree with a `jax.ShapeDtypeStruct` for each array."""
        if (saved := _places.read(epath.Path(directory))) is None:
            return await ocp.handlers.PyTreeHandler().metadata(directory)
        return _steps.metadata(saved, self._how())

    def is_handleable(self, checkpointable: Any) -> bool:
        """Whether `checkpointable` is a tree with an array."""
        return _trees.has_arrays(checkpointable)

    def is_abstract_handleable(self, abstract_checkpointable: Any) -> bool | None:
        """Whether `abstract_checkpointable` is a tree with an abstract array."""
        return _trees.has_arrays(abstract_checkpointable)

    def _how(self) -> _steps.HandlerSettings:
        return _steps.HandlerSettings(self.run, self.level, self.timeout_s, 0, self.options)


def context(handler: type[PyTreeHandler] = PyTreeHandler) -> ocp.Context:
    """Returns a context for Orbax's v1 API. Inside it, Orbax saves trees of arrays with tierkeep,
    and everything else with its usual handlers. To change tierkeep's settings, pass your subclass
    of `PyTreeHandler` as `handler`.

    with tierkeep.orbax.context():
        ocp.save("/ckpt/gpt/100", state)
    """
    _versions.require("orbax-checkpoint", "0.12", "tierkeep.orbax.context")
    _lost.note(_steps.HandlerSettings(handler.run, handler.level, 0.0, 0, handler.options))
    known = ocp.handlers.global_registry()
    registry = ocp.handlers.local_registry(include_global_registry=False)
    for kind, name in known.get_all_entries():
        if name != _STATE:
            others = known.get_secondary_typestrs(kind) or None
            registry.add(kind, checkpointable_name=name, secondary_typestrs=others)
    registry.add(handler)  # Orbax asks the newest entry first.
    registry.add(handler, checkpointable_name=_STATE)
    made = ocp.Context()
    made.checkpointables.registry = registry
    return made
