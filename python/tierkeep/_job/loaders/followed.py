"""`Followed`: the position of a loader over which a framework iterates.

The framework begins and ends each *pass* over the loader, and calls `set_epoch`. Its adapter gives
it a `Pass` in place of the loader's iterator, which has the reader and the checks of `ckpt.loop`.

# Invariants

- Without a resume, the loader gets the same calls and draws the same numbers as without tierkeep.
- A resume between two passes reads no row again.
- A number that the script has restored in its sampler stays as the script has set it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._job.loaders.data import Data, reader_of
from tierkeep._job.loaders.generators import Generators, States, origin_of
from tierkeep._job.loaders.parts import Counters, parts_of, samplers_of
from tierkeep._job.loaders.position import Change, Position, change_of
from tierkeep._job.loaders.readers import Context, Reader
from tierkeep._job.loaders.replayed import ByIterator
from tierkeep._job.loaders.sampled import BySampler
from tierkeep._state import _data_libraries
from tierkeep._state._rng import differing, plain
from tierkeep._tierkeep import encode_tree

State = dict[str, Any]


@dataclasses.dataclass
class Shared:
    """What the loaders of one rank share."""

    rank: int
    ranks: int
    changes: Changes
    #: As in `Context`.
    may_be_moved: bool = False
    #: Called when a restored loader continues within its pass.
    on_continue: Callable[[], None] | None = None


def _check(values: State) -> None:
    """`Context.check`. It runs within a save, when the Checkpointer takes no other call."""
    encode_tree(values, set())


class Pass:
    """The batches of one pass. `about` are the entries of `place` that do not change in it."""

    def __init__(self, data: Data, about: State, drawn: States | None = None) -> None:
        self.data = data
        self.has_read = False
        #: For the first read: the generators to use, and what replaces `data` if it is empty.
        self.numbers: States = {}
        self.instead: Callable[[], Data] | None = None
        self._about = about
        self._generators = data.reader.generators
        self._watch = self._generators.watcher()
        #: The generators that others have used between `iter` and the first batch.
        self._drawn = drawn
        self._begun = self._generators.states() if drawn is None else {}

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> Any:
        if self.has_read:
            return self.data.next_of_epoch()
        self.has_read = True
        self._generators.load(self.numbers)
        if self._drawn is None:
            self._drawn = differing(self._generators.states(), self._begun)
        try:
            return self.data.next_of_epoch()
        except StopIteration:
            if self.instead is None:
                raise
        self.data = self.instead()
        return self.data.next_of_epoch()

    def place(self) -> State:
        """The place after the batches that were read."""
        return self._place(self.data.position())

    def place_for_later(self) -> Callable[[], State]:
        """For a framework that reads the next batch ahead. A resume reads that one again, with the
        same random numbers.
        """
        before, position = self._watch(), self.data.position_for_later()

        def place() -> State:
            numbers = differing(plain(before), self._generators.states())
            with self._generators.kept():
                self._generators.load(numbers)
                return self._place(position()) | {"numbers": numbers}

        return place

    def _place(self, position: Position) -> State:
        details = position.details | {"drawn": self._drawn or {}}
        return self._about | {"position": vars(position) | {"details": details}}


class Followed:
    """Create it before the first pass. `name` is for warnings."""

    def __init__(self, loader: Any, name: str, shared: Shared) -> None:
        self.loader = loader
        self.generators = Generators(loader)
        self._name, self._shared = name, shared
        first = self.generators.watcher()().items()
        self._origins = {name: origin_of(state) for name, state in first}
        self.reader = self._new_reader()
        self._samplers = Counters(lambda: samplers_of(loader))
        self._parts = Counters(lambda: parts_of(loader) | _data_libraries.stages(loader))
        #: The samplers' numbers at the start of the run, and after the newest `iter`.
        self._first_counters = self._samplers.now()
        self._last_counters: dict[str, int] = {}
        self._passes = 0
        #: From `load`, until the job has moved on.
        self._saved: State = {}
        self._was_loaded = False

    def state_dict(self, place: State | None) -> State:
        """`place` is from the current `Pass`, and None between two passes."""
        if place is None and self._saved:
            return self._saved
        if place is None:
            place = {
                "passes": self._passes,
                "counters": self._parts.of_epochs(self._passes) | self._samplers.changed(),
                "after": self.reader.details_after_pass() if self._passes else {},
            }
        own = self.generators.own()
        states = self.generators.states() if own else {}
        return place | {
            "rank": self._shared.rank,
            "ranks": self._shared.ranks,
            "origins": self._origins,
            "generators": {name: states[name] for name in own},
            "first_counters": self._first_counters,
        }

    def load(self, saved: State) -> None:
        """Call it before the framework's `set_epoch`. A place within a pass waits for `resume`."""
        self._saved, self._was_loaded = saved, True
        self._passes, self._first_counters = saved["passes"], saved["first_counters"]
        counters, change = saved["counters"] | self._set_by_script(), self._change()
        if "after" in saved:
            with self.generators.kept():
                self.reader.load_after_pass(saved["after"], change)
        self._parts.set({name: counters[name] for name in saved["counters"]})
        self.generators.load(change.taken(saved["generators"]))

    @property
    def position(self) -> Position | None:
        """The loaded position, if it is within a pass."""
        saved = self._saved.get("position")
        return Position.of(saved) if saved else None

    def batches_done(self) -> int | None:
        """`position` in today's batches. None if its pass cannot continue."""
        position = self.position
        if position is None:
            return None
        data = self._data_at(position, self.reader)
        return data.batches if data.epoch == position.epoch else None

    def begin(self, epoch: int | None = None, *, is_nested: bool = False) -> Pass:
        """A new pass. `is_nested`: the script may still continue an earlier one."""
        saved, self._saved = self._saved, {}
        at = Position(self._passes if epoch is None else epoch)
        has_workers = getattr(self.loader, "persistent_workers", False)
        reader = self._free_reader(is_nested)
        if self._was_loaded:
            _data_libraries.forget_loaded_state(parts_of(self.loader).values())
        follows_earlier = "after" in saved and self._passes > 0
        lacks_workers = follows_earlier and has_workers and type(reader) is ByIterator
        if lacks_workers:
            _data_libraries.advance_persistent_stages(self.loader, self._passes)
        about = {"passes": self._passes + 1, "counters": self._parts.of_epochs(self._passes)}
        before = self.generators.states() if follows_earlier else {}

        def begun() -> Data:
            self.generators.load(before)
            data = self._data_at(at, reader)
            data.begin()
            return data

        data = begun()
        if lacks_workers:  # The earlier start has drawn their seed.
            self.generators.load(before)
        current = Pass(data, about)
        if follows_earlier and reader.has_own_position():
            current.instead = begun  # It may first yield the empty rest of the earlier pass.
        self._passes += 1
        self._last_counters = self._samplers.now()
        return current

    def resume(self, position: Position, *, is_nested: bool = False) -> Pass:
        """The rest of the loaded pass. Call `forget` once the job has moved on from there."""
        saved, details = self._saved, dict(position.details)
        drawn = details["drawn"] = self._change().taken(details.get("drawn", {}))
        if isinstance(self.reader, BySampler) and "counters" in details:
            moving = details["counters"] | self._samplers.changed()
            ours = {name: one for name, one in self._set_by_script().items() if name in moving}
            details["counters"] = details["counters"] | ours
        numbers = saved.get("numbers", {}) if self._change().is_none else {}
        data = self._data_at(
            dataclasses.replace(position, details=details), self._free_reader(is_nested)
        )
        with self.generators.kept():
            self.generators.load(numbers)
            data.begin()
        current = Pass(data, {name: saved[name] for name in ("passes", "counters")}, drawn)
        current.numbers = numbers
        self._last_counters = self._samplers.now()
        return current

    def forget(self) -> None:
        self._saved = {}

    def _free_reader(self, is_nested: bool) -> Reader:
        """A state and persistent workers belong to the loader, so only one pass can have them."""
        has_workers = getattr(self.loader, "persistent_workers", False)
        if not is_nested or has_workers or not isinstance(self.reader, ByIterator):
            return self.reader
        counters = self._samplers.changed()
        self._samplers.load({})  # A reader saves how they differ from those at its creation.
        reader = self._new_reader()
        self._samplers.load(counters)
        return reader

    def _new_reader(self) -> Reader:
        shared = self._shared
        context = Context(self.generators, (), shared.changes, _check, True, shared.may_be_moved)
        if not isinstance(self.loader, Iterable) and not hasattr(self.loader, "__len__"):
            return ByIterator(self.loader, context)  # It has only `__getitem__`.
        return reader_of(self.loader, context)

    def _data_at(self, position: Position, reader: Reader) -> Data:
        data = Data(reader, is_first_rank=self._shared.rank == 0, name=self._name)
        data.move_to(position, self._change() if position.batches else Change())
        return data

    def _change(self) -> Change:
        saved, shared = self._saved, self._shared
        ranks = (saved["rank"], saved["ranks"]), (shared.rank, shared.ranks)
        return change_of(*ranks, saved["origins"], self._origins)

    def _set_by_script(self) -> dict[str, int]:
        """The samplers' numbers that are neither their first ones nor the work of a pass."""
        return {
            name: value
            for name, value in self._samplers.now().items()
            if value not in (self._first_counters.get(name, value), self._last_counters.get(name))
        }
