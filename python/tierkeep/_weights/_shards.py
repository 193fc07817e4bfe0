"""`Shards`: a checkpoint that other ranks saved, as a source of `init_from`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tierkeep._base import _advice
from tierkeep._restore import _rename
from tierkeep._restore._builder import Key, Part, empty, key_of
from tierkeep._state import _encoded, _markers, _types
from tierkeep._state._script import split_record
from tierkeep._tierkeep import Found
from tierkeep._weights._files import name_of
from tierkeep.errors import MismatchError


class Shards:
    """Several ranks' shards as one source. Each tensor is whole in one of them. If several ranks
    have a tensor and their bytes differ, `check` raises, because nothing tells which one is wanted.
    """

    def __init__(self, shards: Sequence[tuple[int, Found]]) -> None:
        self._shards, self.tree = dict(shards), shards[0][1].tree
        self._tables = {rank: found.tensors for rank, found in shards}
        #: Maps a path to (rank, name in that rank's shard) of each tensor that was saved there.
        self._places: dict[str, list[tuple[int, str]]] = {}
        for rank, found in shards:
            elsewhere = found.elsewhere
            for path, tensor in _rename.tensors(split_record(found.tree)[0]):
                # Only one rank stores a replicated tensor.
                place = (elsewhere.get(tensor.name, rank), tensor.name)
                places = self._places.setdefault(path, [])
                # A sharded tensor counts once, because each shard can read all of it.
                if place not in places and not (places and tensor.name.endswith("#")):
                    places.append(place)
        self.tensors: dict[str, tuple[str, tuple[int, ...]]] = {}
        for path, places in self._places.items():
            for rank, name in places:
                if name in self._tables[rank]:
                    self.tensors.setdefault(path, self._tables[rank][name])

    def check(self, wanted: Mapping[Key, Any]) -> None:
        """Raises if ranks saved different values for a tensor that is needed."""
        differ = []
        for path in {name_of(key): None for key in wanted}:
            first, *others = self._places[path]
            for other in others:
                if not self._same(first, other):
                    differ.append(
                        f"{path}: rank {first[0]} and rank {other[0]} saved different values"
                    )
                    break
        if differ:
            lines = "".join(f"\n  {line}" for line in differ)
            advice = _advice.offer(" ({} can leave them out)", "include=...")
            raise MismatchError(
                f"{len(self._shards)} ranks saved the source, and other ranks save in this job. "
                "tierkeep cannot choose between tensors that differ from rank to rank"
                f"{advice}:{lines}",
                differ,
            )

    def _same(self, one: tuple[int, str], other: tuple[int, str]) -> bool:
        entries = [self._tables[rank].get(name) for rank, name in (one, other)]
        if entries[0] is None or entries[0] != entries[1]:
            return False
        return 0 in entries[0][1] or self._bytes(*one) == self._bytes(*other)

    def _bytes(self, rank: int, name: str) -> bytes:
        lib = "numpy" if _types.torch_if_imported() is None else "torch"
        tensor = empty(lib, *self._tables[rank][name], (name,))
        self._shards[rank].read([[(name, tensor)]])
        return _encoded.bytes_of(tensor)

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        tier, damaged = "", list[str]()
        for targets in turns:
            left = list(targets)
            while left:
                # Read one shard at a time, and each of its tensors once, also if
                # tied names need it twice.
                rank = self._places[name_of(left[0][0])][0][0]
                batch: dict[Key, Any] = {}
                rest = []
                for key, target in left:
                    there, name = self._places[name_of(key)][0]
                    real = self._there(key, name)
                    if there == rank and real not in batch:
                        batch[real] = target
                    else:
                        rest.append((key, target))
                tier, found = self._shards[rank].read([list(batch.items())], threads)
                damaged += found
                left = rest
        return tier, list(dict.fromkeys(damaged))

    def _there(self, key: Key, name: str) -> Key:
        """The `Key` for the same data in the shard that has the tensor as `name`."""
        shape = self.tensors[name_of(key)][1]
        if isinstance(key, Part):
            return Part(name, shape, key.offset, key.size, None)
        return key_of(_markers.Tensor(name, "", False), shape)
