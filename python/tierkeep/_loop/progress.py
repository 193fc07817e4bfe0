"""`Progress`: what a loop saves beside the script's state, in the record of each checkpoint.

# Invariants

- The state has the same form as without `loop`, so `restore` and older releases open it.
- What the state has is not stored again, so `exclude` still applies to it.
- A rank takes over another rank's generator only if both began with the same numbers.
"""

from __future__ import annotations

import json
import logging
import zlib
from typing import Any

from tierkeep._loop.data import Data, reader_of
from tierkeep._loop.other_loaders import OtherLoaders
from tierkeep._loop.parts import Generators, States, parts_of
from tierkeep._loop.readers import Position
from tierkeep._loop.values import decode, encode
from tierkeep._rng import Rng, for_other_rank, separate
from tierkeep._run._changes import Changes
from tierkeep._state import _tree
from tierkeep._state._script import Record

logger = logging.getLogger("tierkeep")


class Progress:
    """Create it before the restore."""

    def __init__(self, state: Any, data: Any, rank: int, world_size: int, changes: Changes) -> None:
        self._rank = rank
        self._world_size = world_size
        objects = [live for _, live in _tree.leaves(state, tensors=False)]
        self._in_state = set(map(id, objects))
        self._rng = None if any(isinstance(live, Rng) for live in objects) else Rng()
        self._generators = Generators(data)
        self._others = OtherLoaders(changes, parts_of(data).values())
        self._origins: dict[str, int] = {}
        self.data: Data | None = None
        if data is not None:
            self.data = Data(reader_of(data, self._in_state), warns=rank == 0)
            for name, numbers in self._generators.states().items():
                self._origins[name] = zlib.crc32(json.dumps(numbers).encode())
        #: The newest step that was handed out.
        self.step = 0

    def objects(self) -> list[Any]:
        """Those whose states `text` has."""
        parts = parts_of(self.data.reader.data).values() if self.data else ()
        iterables = [part for part in parts if _tree.children(part) is None]
        return [self._rng, *iterables, *self._generators.own().values()]

    def text(self) -> str:
        members: dict[str, Any] = {"step": self.step, "loaders": self._others.started()}
        if self._rng is not None:
            members["rng"] = encode(self._rng.state_dict())
        if self.data is not None:
            own = self._generators.own()
            names = [name for name, one in own.items() if id(one) not in self._in_state]
            states = self._generators.states() if names else {}
            members["generators"] = {name: states[name] for name in names}
            members["origins"] = self._origins
            members["position"] = vars(self.data.position())
        return json.dumps(members, separators=(",", ":"))

    def load_numbers(self, record: Record | None, seeds: dict[str, int]) -> None:
        """Restores the global generators. `seeds` are their checksums from before the restore."""
        members = _members(record)
        self._others.earlier = members.get("loaders", [])
        if record is None or self._rng is None or "rng" not in members:
            return
        state = decode(members["rng"])
        if record.rank == self._rank:
            self._rng.load_state_dict(state)
        elif self._rng.has_other_seed(state):
            self._rng.load_for_rank(state, self._rank)
        else:
            self._rng.load_state_dict(for_other_rank(state))
            separate(self._rank, seeds, record.seeds or {})

    def load_position(
        self, record: Record | None, batches_per_step: int, *, is_needed: bool
    ) -> None:
        """Moves the data to where it was after `step`. Without `is_needed`, only to that epoch."""
        if self.data is None:
            return
        members = _members(record)
        if not is_needed:
            self.data.move_to(Position(members.get("position", {}).get("epoch", 0)), is_own=True)
            return
        if record is None or "position" not in members or members["step"] != self.step:
            if self.step:
                is_in_state = id(self.data.reader.data) in self._in_state
                self.data.move_after(self.step * batches_per_step, is_in_state=is_in_state)
            return
        position = Position(**{name: members["position"][name] for name in vars(Position())})
        generators = members["generators"]
        if record.rank != self._rank:
            generators = self._shared(generators, members["origins"])
            start = self._shared(position.start, members["origins"])
            if start != position.start and self.data.reader.replicas() == 1:
                logger.warning(
                    "rank %d did not save this step, and has seeds of its own. If they shuffle "
                    "its data, this epoch repeats some rows and misses others",
                    self._rank,
                )
            position.start = start
        self._generators.load(generators)
        is_own = (record.rank, record.world_size) == (self._rank, self._world_size)
        self.data.move_to(position, is_own=is_own)

    def _shared(self, states: States, origins: dict[str, int]) -> States:
        names = [name for name in states if origins.get(name) == self._origins.get(name)]
        return {name: states[name] for name in names}


def _members(record: Record | None) -> dict[str, Any]:
    return json.loads(record.loop) if record is not None and record.loop else {}
