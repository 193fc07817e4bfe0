"""A checkpoint's state, whose tensors are read one at a time."""

from __future__ import annotations

import dataclasses
from typing import Any, Literal

from tierkeep._job.managers.run import RECORD
from tierkeep._restore._builder import Builder, Key, Make, Part, Source, empty, key_of
from tierkeep._run._load import _prune, open_reader
from tierkeep._state import _markers
from tierkeep._state._paths import Include, Keys
from tierkeep._state._script import split_record
from tierkeep._tierkeep import Gathered


@dataclasses.dataclass(frozen=True)
class Unread:
    """A tensor in a checkpoint. Tied tensors have the same `key`."""

    source: Source
    key: Key
    #: As safetensors names it.
    type_name: str
    shape: tuple[int, ...]
    keys: Keys

    def read(self, lib: str) -> Any:
        """Its values, in new memory of torch or numpy."""
        memory = empty(lib, self.type_name, self.shape, self.keys)
        self.source.read([[(self.key, memory)]])
        return memory

    def read_box(self, lib: str, offset: tuple[int, ...], size: tuple[int, ...]) -> Any:
        """The same for a part of it."""
        key = self.key
        if isinstance(key, str):
            key = Part(key, self.shape, offset, size, None)
        memory = empty(lib, self.type_name, size, self.keys)
        self.source.read([[(key._replace(offset=offset, size=size), memory)]])
        return memory


class TaskCheckpoint(Builder):
    """The checkpoint that a task names. `make` returns an `Unread` for each tensor."""

    def __init__(self, task: dict[str, Any]) -> None:
        reader = open_reader(task["run"], task["ram_dir"], dict(task["options"]))
        if task["rank"] is None:
            gathered = Gathered(reader, task["step"], task["attempt"])
            self.shard = gathered.found
            super().__init__(self.shard, (), gathered.others)
            tree = gathered.tree
        else:
            ((_, self.shard),), _ = reader.choose(task["step"], task["attempt"], [task["rank"]])
            super().__init__(self.shard, ())
            tree = self.shard.tree
        self.tree, self.record = split_record(tree)
        #: Whose checkpoint manager tierkeep was attached to.
        self.manager = _manager_of(self.tree)
        self.has_second_manager = bool(_markers.at(self.tree, RECORD, "needs_native"))
        if task["include"]:
            self.tree = _prune(self.tree, (), Include(task["include"]), self)

    def make_tensor(self, saved: _markers.Tensor, keys: Keys) -> Make:
        dtype, shape = self.entry(saved, keys)
        return lambda: Unread(self.found, key_of(saved, shape), dtype, shape, keys)


def _manager_of(tree: Any) -> Literal["megatron", "orbax", "torchtitan"] | None:
    if _markers.at(tree, RECORD) is None:
        return None
    if _markers.at(tree, _markers.MEGATRON) is not None:
        return "megatron"
    return "torchtitan" if _markers.at(tree, _markers.ORBAX) is None else "orbax"
