"""`export --state --format orbax`: one step in the directory of an Orbax `CheckpointManager`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp

from tierkeep._cli.export._stored import TaskCheckpoint, Unread
from tierkeep._state import _encoded, _markers
from tierkeep._state._paths import Keys, place
from tierkeep.errors import InvalidError

_LEAVES = (int, float, str, np.number, np.ndarray, jax.Array)


def write(stored: TaskCheckpoint, folder: Path, task: dict[str, Any]) -> None:
    """Writes the state as `manager.save(step, args=StandardSave(state))` does."""
    use_cpu()
    options = ocp.CheckpointManagerOptions(enable_async_checkpointing=False)
    with ocp.CheckpointManager(folder, options=options, item_handlers=tree_handler()) as manager:
        manager.save(task["step"], args=ocp.args.PyTreeSave(value_of(stored, stored.tree, ())))


def use_cpu() -> None:
    """A job may be using the accelerators."""
    config: Any = jax.config
    config.update("jax_platforms", "cpu")


def tree_handler(**options: Any) -> Any:
    """A handler that can save a tree with `Unread` arrays."""
    types = ocp.type_handlers
    registry = types.create_type_handler_registry(
        (Unread, _OneAtATime(**_without_copies())),
        *((kind, types.get_type_handler(kind)) for kind in _LEAVES),
    )
    return ocp.PyTreeCheckpointHandler(type_handler_registry=registry, **options)


def value_of(stored: TaskCheckpoint, saved: Any, keys: Keys) -> Any:
    """The value to give Orbax."""
    if isinstance(saved, _markers.Object):
        return value_of(stored, saved.tree, keys)
    if _encoded.kind_of(saved) is _encoded.Key:
        data = value_of(stored, saved.fields["data"], keys).read("numpy")
        return jax.random.wrap_key_data(data, impl=saved.fields["impl"])
    if _encoded.kind_of(saved) is _encoded.Widened:
        values = value_of(stored, saved.fields["values"], keys).read("numpy")
        return _encoded.Widened(saved.fields["dtype"], values).decode(None)
    if isinstance(saved, _markers.Dataclass):
        saved = _markers.Mapping("dict", list(saved.fields.items()), None)
    value = stored.make(
        saved, keys, below=lambda child, _, path: lambda: value_of(stored, child, path)
    )()
    if jax.tree_util.all_leaves([value]) and not isinstance(value, (Unread, *_LEAVES)):
        raise InvalidError(
            f"Orbax cannot store {place(keys)}, which is of the type {type(value).__name__}: "
            "select the other values with --include"
        )
    return value


class _OneAtATime(ocp.type_handlers.NumpyHandler):  # type: ignore[misc]
    """Reads an array only after the one before it is written."""

    async def serialize(self, values: Sequence[Unread], infos: Any, args: Any = None) -> Any:
        write = super().serialize

        async def write_all() -> None:
            for at, (value, info) in enumerate(zip(values, infos, strict=True)):
                [done] = await write([value.read("numpy")], [info], args and [args[at]])
                await asyncio.to_thread(done.result)
                del done

        return [ocp.future.CommitFutureAwaitingContractedSignals(write_all())]

    def memory_size(self, values: Sequence[Unread]) -> list[tuple[int, int]]:
        return [(0, 0)] * len(values)


def _without_copies() -> dict[str, bool]:
    """The arguments with which a `NumpyHandler` does not copy arrays. Older ones always do."""
    known = inspect.signature(ocp.type_handlers.NumpyHandler).parameters
    return {"deepcopy_host_arrays": False} if "deepcopy_host_arrays" in known else {}
