"""A checkpoint's state, whose tensors are read one at a time."""

from __future__ import annotations

import dataclasses
from typing import Any

from tierkeep._restore._builder import Builder, Key, Make, Source, empty, key_of
from tierkeep._run._load import _prune, _reader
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


class TaskCheckpoint(Builder):
    """The checkpoint that a task names. `make` returns an `Unread` for each tensor."""

    def __init__(self, task: dict[str, Any]) -> None:
        reader = _reader(task["run"], task["ram_dir"], dict(task["options"]))
        if task["rank"] is None:
            gathered = Gathered(reader, task["step"], task["attempt"])
            super().__init__(gathered.found, (), gathered.others)
            tree = gathered.tree
        else:
            ((_, found),), _ = reader.choose(task["step"], task["attempt"], [task["rank"]])
            super().__init__(found, ())
            tree = found.tree
        self.tree, self.record = split_record(tree)
        if task["include"]:
            self.tree = _prune(self.tree, (), Include(task["include"]), self)

    def make_tensor(self, saved: _markers.Tensor, keys: Keys) -> Make:
        dtype, shape = self.entry(saved, keys)
        return lambda: Unread(self.found, key_of(saved, shape), dtype, shape, keys)
