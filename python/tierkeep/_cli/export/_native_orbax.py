"""Writes a step of an attached Orbax manager into a folder of steps, as that manager does.

One writer serves both generations of Orbax, because they store a tree in the same files. They
differ only in the handlers that a step names.
"""

from __future__ import annotations

import dataclasses
import json
import shutil
import sys
from pathlib import Path
from typing import Any

import jax
import orbax.checkpoint as ocp

from tierkeep._attached.orbax import items
from tierkeep._attached.orbax.v0 import name_of
from tierkeep._cli.export import _orbax
from tierkeep._cli.export._stored import TaskCheckpoint, Unread
from tierkeep._state import _markers
from tierkeep._state._paths import place

#: A job with many hosts reads complete chunks, also if it needs only a part of one.
_CHUNK_BYTES = 16 << 20

_METADATA_FILE = "_CHECKPOINT_METADATA"
_METRICS = "metrics"
_V1_METRICS_HANDLER = "orbax.checkpoint.experimental.v1._src.handlers.json_handler.MetricsHandler"

#: Maps what tierkeep records for the items of a `CheckpointManager` to Orbax's handlers.
_HANDLERS = {
    name_of(ocp.args.StandardSave): ocp.StandardCheckpointHandler,
    name_of(ocp.args.PyTreeSave): ocp.PyTreeCheckpointHandler,
    name_of(ocp.args.JsonSave): ocp.JsonCheckpointHandler,
    name_of(ocp.args.ArraySave): ocp.ArrayCheckpointHandler,
    name_of(ocp.args.JaxRandomKeySave): ocp.JaxRandomKeyCheckpointHandler,
    name_of(ocp.args.NumpyRandomKeySave): ocp.NumpyRandomKeyCheckpointHandler,
}


class _Copier(ocp.CheckpointHandler):  # type: ignore[misc]
    """Saves an item whose own handler has written its files during the job."""

    def save(self, directory: Any, args: _Copy) -> None:
        shutil.copytree(args.source, directory, copy_function=shutil.copyfile, dirs_exist_ok=True)

    def restore(self, directory: Any, args: Any = None) -> Any:
        raise TypeError("the item's own handler restores these files")


@ocp.args.register_with_handler(_Copier, for_save=True)
@dataclasses.dataclass
class _Copy(ocp.args.CheckpointArgs):  # type: ignore[misc]
    source: Path


def write(stored: TaskCheckpoint, folder: Path) -> None:
    """Writes the step's own folder inside `folder`."""
    _orbax.use_cpu()
    step = items.Step(stored.shard, items.files_in([stored.shard, *stored.shard.others()]))
    savers = {}
    if (metrics := step.arguments["metrics"]) is not None:
        savers[_METRICS] = ocp.JsonCheckpointHandler(_METRICS), ocp.args.JsonSave(metrics)
    for name, recorded in step.handlers.items():
        if step.is_tree(name):
            savers[name] = _saver(recorded, _Tree(stored, step, name).build())
        else:
            savers[name] = _Copier(), _Copy(Path(step.folder, name))
    registry = ocp.handlers.DefaultCheckpointHandlerRegistry()
    saves = {}
    for name, (handler, args) in savers.items():
        registry.add(name, type(args), handler)
        saves[name] = args
    path = folder / str(step.number)
    custom = step.arguments["custom_metadata"]
    with ocp.Checkpointer(ocp.CompositeCheckpointHandler(handler_registry=registry)) as writer:
        writer.save(path, args=ocp.args.Composite(**saves), custom_metadata=custom)
    _name_handlers(step, path)


class _Tree:
    """Builds an item from its outline and its stored leaves."""

    def __init__(self, stored: TaskCheckpoint, step: items.Step, name: str) -> None:
        self._stored = stored
        self._name = name
        self._description = step.description(name)
        self._sequences = set(map(tuple, self._description.get("sequences", ())))
        #: The nodes that may be either a dict with numbers as keys, or a sequence.
        self._unknown: list[str] = []

    def build(self) -> Any:
        saved = _markers.at(self._stored.tree, self._name)
        tree = self._node(self._description["outline"], saved, ())
        if self._unknown:
            print(
                f"note: the release that saved this step did not record whether {self._unknown[0]} "
                f"is a dict ({len(self._unknown)} such nodes), and the export stores it as one. If "
                "Orbax reports that it expects a list there, resume the job under tierkeep, and "
                "export a later step",
                file=sys.stderr,
            )
        return tree

    def _node(self, outline: Any, saved: Any, path: tuple[str, ...]) -> Any:
        if outline is None:
            return None
        if not isinstance(outline, dict | list):
            return self._leaf(saved, path)
        numbers = [str(number) for number in range(len(outline))]
        below = outline if isinstance(outline, dict) else dict(zip(numbers, outline, strict=True))
        children = _markers.children(saved) or {}
        nodes = {}
        for key, child in below.items():
            nodes[key] = self._node(child, children.get(key), (*path, key))
        if isinstance(outline, list) or path in self._sequences:
            return list(nodes.values())
        if "sequences" not in self._description and nodes and list(nodes) == numbers:
            self._unknown.append(place((self._name, *path)))
        return nodes

    def _leaf(self, saved: Any, path: tuple[str, ...]) -> Any:
        leaf = _orbax.value_of(self._stored, saved, (self._name, *path))
        kind = self._description["keys"].get("/".join(path))
        return leaf if kind is None else jax.random.wrap_key_data(leaf.read("numpy"), impl=kind)


def _saver(recorded: str, tree: Any) -> tuple[Any, Any]:
    """The handler and the arguments that save an item."""
    handler = _HANDLERS.get(recorded)
    if handler is ocp.ArrayCheckpointHandler:
        return handler(), ocp.args.ArraySave(_read(tree))
    if handler is ocp.JaxRandomKeyCheckpointHandler:
        return handler(), ocp.args.JaxRandomKeySave(jax.tree.map(jax.device_put, _read(tree)))
    if handler is ocp.NumpyRandomKeyCheckpointHandler:
        state = _read(tree)
        state = tuple(state) if isinstance(state, list) else state
        return handler(), ocp.args.NumpyRandomKeySave(state)
    chunks = jax.tree.map(lambda _: ocp.SaveArgs(chunk_byte_size=_CHUNK_BYTES), tree)
    return _orbax.tree_handler(use_zarr3=True), ocp.args.PyTreeSave(tree, save_args=chunks)


def _read(tree: Any) -> Any:
    return jax.tree.map(lambda leaf: leaf.read("numpy") if isinstance(leaf, Unread) else leaf, tree)


def _name_handlers(step: items.Step, path: Path) -> None:
    """Orbax uses these names to restore an item for which the script gives no target."""
    metadata = json.loads((path / _METADATA_FILE).read_text())
    named = metadata["item_handlers"]
    if step.is_v1:
        named.update(step.handlers)
        if step.arguments["metrics"] is not None:
            named[_METRICS] = _V1_METRICS_HANDLER
    else:
        for name, recorded in step.handlers.items():
            if recorded in _HANDLERS:
                named[name] = _HANDLERS[recorded].typestr()
            else:  # Finding its handler would import a module that the checkpoint names.
                del named[name]
    (path / _METADATA_FILE).write_text(json.dumps(metadata))
