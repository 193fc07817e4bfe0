"""The named items of an Orbax step, in a checkpoint of tierkeep.

A tree of arrays is stored under its name. Any other item, such as the position of a Grain iterator,
is written by its own handler into a temporary folder, and each rank stores the files that it wrote.
"""

from __future__ import annotations

import base64
import collections
import json
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import orbax.checkpoint as ocp
from etils import epath

from tierkeep._attached.orbax import trees
from tierkeep._job.job import Job
from tierkeep._job.managers.entries import fill_entries
from tierkeep._state import _markers
from tierkeep._tierkeep import Found
from tierkeep.errors import CorruptError


class Tree(NamedTuple):
    value: Any
    #: Names the handler that saves it natively.
    handler: str


class Files(NamedTuple):
    write: Callable[[epath.Path], object]
    handler: str


Item = Tree | Files

#: What to restore of a tree, or a function that reads an item from its folder.
Wanted = trees.Target | Callable[[epath.Path], Any]


class Writer:
    """Turns the items of each step into a state."""

    def __init__(self) -> None:
        self._encoders: dict[str, trees.Encoder] = collections.defaultdict(trees.Encoder)

    def state(self, items: Mapping[str, Item], arguments: Mapping[str, Any]) -> dict[str, Any]:
        """`arguments`: the metrics and the custom metadata of the save."""
        state: dict[str, Any] = {}
        descriptions = {}
        files: dict[str, str] = {}
        for name, item in items.items():
            if isinstance(item, Tree):
                state[name], descriptions[name] = self._encoders[name].encode(item.value)
            else:
                files |= _written(name, item)
        state[_markers.ORBAX] = {
            "handlers": json.dumps({name: item.handler for name, item in items.items()}),
            "arguments": json.dumps(arguments, default=_plain),
            "files": json.dumps(files),
            "trees": descriptions,
        }
        return state


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _written(name: str, item: Files) -> dict[str, str]:
    with tempfile.TemporaryDirectory(prefix="tierkeep-") as root:
        Path(root, name).mkdir()
        item.write(epath.Path(root, name))
        return {
            str(path.relative_to(root)): base64.b64encode(path.read_bytes()).decode()
            for path in Path(root).rglob("*")
            if path.is_file()
        }


def _recorded(found: Found, key: str) -> dict[str, Any]:
    value: dict[str, Any] = json.loads(_markers.at(found.tree, _markers.ORBAX, key))
    return value


def files_in(shards: list[Found]) -> dict[str, str]:
    """The files that the ranks of these shards have written."""
    return merged([_recorded(shard, "files") for shard in shards])


def merged(files_by_rank: list[dict[str, str]]) -> dict[str, str]:
    """If several ranks have written a file, the first one counts."""
    return dict(collections.ChainMap(*files_by_rank))


PUBLIC = "orbax.checkpoint.args"


def public_name(name: str) -> str:
    """`module:class`, with the name in `ocp.args` for Orbax's own classes, whose modules move."""
    module, _, qualified = name.partition(":")
    if qualified and module.startswith("orbax.checkpoint."):
        for alias, cls in vars(ocp.args).items():
            if isinstance(cls, type) and cls.__qualname__ == qualified:
                return f"{PUBLIC}:{alias}"
    return name


class Step:
    """A checkpoint, for reading. `files` are those of all ranks."""

    def __init__(self, found: Found, files: Mapping[str, str]) -> None:
        self.found = found
        self.number = found.step
        handlers: dict[str, str] = _recorded(found, "handlers")
        #: Maps the names of all items to their handlers.
        self.handlers = {name: public_name(recorded) for name, recorded in handlers.items()}
        self.arguments = _recorded(found, "arguments")
        self._descriptions = (
            _markers.children(_markers.at(found.tree, _markers.ORBAX, "trees")) or {}
        )
        #: Looks like the step's native folder, without the arrays.
        self.folder = epath.Path(tempfile.mkdtemp(prefix="tierkeep-"))
        weakref.finalize(self, _remove, str(self.folder), os.getpid())
        for name in self.handlers:
            self._inside(name).mkdir()
        for name, text in files.items():
            path = self._inside(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(base64.b64decode(text))

    def _inside(self, name: str) -> Path:
        path = Path(os.path.normpath(Path(self.folder, name)))
        if not path.is_relative_to(self.folder):
            raise CorruptError(f"step {self.number} names the file {name!r} outside its folder")
        return path

    def is_tree(self, name: str) -> bool:
        """Raises `KeyError` for an unknown item, as Orbax does."""
        if name not in self.handlers:
            raise KeyError(f"step {self.number} has no item {name!r}, only {list(self.handlers)}")
        return name in self._descriptions

    @property
    def is_v1(self) -> bool:
        """A `Checkpointer` of v1 records names with dots only, and a manager `module:Class`."""
        return not any(":" in handler for handler in self.handlers.values())

    def description(self, name: str) -> dict[str, Any]:
        """What `trees.Encoder` has recorded about a tree."""
        known: dict[str, Any] = json.loads(self._descriptions[name])
        return known

    def _tree(self, name: str) -> trees.Saved:
        return trees.Saved(self.found, name, self._descriptions[name])

    def metadata(self) -> dict[str, Any]:
        """The trees with abstract arrays, and None for each other item."""
        return {it: self._tree(it).metadata() if self.is_tree(it) else None for it in self.handlers}

    def is_covered_by(self, wanted: Mapping[str, Wanted]) -> bool:
        """Whether `read` returns all that was saved."""
        for name, target in wanted.items():
            if isinstance(target, trees.Target) and not self._tree(name).is_covered_by(target):
                return False
        return wanted.keys() == self.handlers.keys()

    def read(self, wanted: Mapping[str, Wanted], job: Job) -> dict[str, Any]:
        """Restores the wanted items."""
        state = {}
        results = {}
        for name, target in wanted.items():
            if isinstance(target, trees.Target):
                state[name], results[name] = self._tree(name).plan(target)
        if state:
            state = fill_entries(job, self.found, state)
        items = {}
        for name, target in wanted.items():
            if isinstance(target, trees.Target):
                items[name] = results[name](state[name])
            else:
                items[name] = target(self.folder / name)
        return items


def _remove(folder: str, pid: int) -> None:
    if os.getpid() == pid:
        shutil.rmtree(folder, ignore_errors=True)
