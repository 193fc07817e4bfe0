"""`ByInnerLoaders`: resumes an object that wraps loaders, such as one that moves batches to a GPU.

While the wrapper is asked for a batch, `iter(loader)` goes to a `_Tap`. That iterates with the
loader's own reader, and counts what the wrapper takes.

A wrapper is *thin* if it has taken one batch of each loader for each of its own, throughout the
epoch. A resume then moves the loaders without reading rows. The wrapper still runs from the start,
because it may count its batches, but it gets copies of one batch. Only the last batch is real, and
its checksum shows whether the wrapper has depended on the earlier ones. A loader with a state
cannot go back to that batch, so its wrapper runs only until it asks for more than the copies.

In any other case the resume reads the epoch again. A loader that has begun again within the epoch
then gets the order that it had.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import fractions
import functools
import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._job.loaders import of_accelerate
from tierkeep._job.loaders.generators import States
from tierkeep._job.loaders.parts import loader_class
from tierkeep._job.loaders.position import Change, Position, strides
from tierkeep._job.loaders.readers import Context, Doubt, Reader, nexts
from tierkeep._job.loaders.replayed import AHEAD_MAX, FIRST_BATCH, ByIterator
from tierkeep._job.loaders.sampled import BySampler
from tierkeep._state import _data_libraries
from tierkeep._state._rng import differing
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

_CARRIED = Doubt(
    "a loader in it continues its pass from one epoch to the next, and has now begun a new one",
    "Begin all loaders anew in each epoch, or give the wrapper state_dict and load_state_dict",
    outlasts_epoch=True,
)

#: The taps of the wrappers that are being asked for a batch, by the id of their loader.
_open_taps: dict[int, _Tap] = {}


def _tapping(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(original)
    def method(self: Any) -> Any:
        tap = _open_taps.pop(id(self), None)  # So the reader's own call gets the original.
        if tap is None:
            return original(self)
        try:
            return tap.begin_pass()
        finally:
            _open_taps[id(self)] = tap

    return method


class _Pass:
    """What the wrapper gets in place of a loader's iterator."""

    def __init__(self, tap: _Tap, batches: Iterator[Any], iterator: Any) -> None:
        self._tap = tap
        self._batches = batches
        self._iterator = iterator

    def __iter__(self) -> _Pass:
        return self

    def __next__(self) -> Any:
        tap = self._tap
        if tap.taken == 0 and tap.drawn is None:
            tap.drawn = tap.reader.generators.states()
        try:
            batch = next(self._batches)
        except StopIteration:
            tap.has_ended = True
            raise
        tap.taken += 1
        tap.is_carried |= tap.passes == 0
        return batch

    def __len__(self) -> int:
        return len(self._tap.reader.data)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterator"), name)


class _Tap:
    """Stands between a wrapper and one loader. A *pass* is one iteration over that loader."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        #: A sampler can go back by one batch. A state is known only for the present.
        self.redone = int(isinstance(reader, BySampler))
        self.epoch = 0
        self._has_begun = False
        #: The passes that have begun in this epoch.
        self.passes = 0
        #: Of the current pass: its beginning, the generators before its first batch, its batches so
        #: far, and whether it has none left.
        self.origin = Position()
        self.drawn: States | None = None
        self.taken = 0
        self.has_ended = False
        #: Whether the wrapper has continued a pass of the previous epoch in this one.
        self.is_carried = False
        #: The numbers of batches by which the wrapper has been ahead in this epoch.
        self.leads: set[int] = set()
        #: For a resume: the number of a pass, and the function that begins it.
        self.planned: tuple[int, Callable[[], _Pass]] | None = None
        kinds = type(reader.data).__mro__
        owner = next(kind for kind in kinds if "__iter__" in vars(kind))
        reader.context.changes.patch(loader_class() if self.redone else owner, "__iter__", _tapping)

    def begin_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.passes = 0
        self.is_carried = False
        self.leads = set()

    def begin_pass(self) -> _Pass:
        self.passes += 1
        self.drawn = None
        self.taken = 0
        self.has_ended = False
        if self.planned is not None and self.planned[0] == self.passes:
            begin = self.planned[1]
            self.planned = None
            self._has_begun = True
            return begin()
        self.origin = self.reader.new_epoch(self.epoch)
        self.origin.start = self.reader.generators.states()
        if self._has_begun:
            self.origin.details = self.reader.state_between_passes()
        self._has_begun = True
        iterator = self.reader.begin(self.epoch)
        if isinstance(self.reader, BySampler):
            self.origin.details = self.reader.details_of_beginning()
        return _Pass(self, iterator, iterator)

    def note(self, handed_out: int) -> None:
        """After the wrapper has handed out a batch."""
        lead = self.taken - handed_out
        if not self.has_ended or not self.leads or lead < 0:
            self.leads.add(lead)

    def lead(self) -> int | None:
        """By how many batches a thin wrapper reads ahead. None for another wrapper."""
        if self.passes != 1 or len(self.leads) != 1:
            return None
        (lead,) = self.leads
        return lead if 0 <= lead <= AHEAD_MAX * self.redone else None

    def saved(self, handed_out: int) -> dict[str, Any]:
        saved = {"passes": self.passes, "origin": dict(vars(self.origin)), "lead": self.lead()}
        if saved["lead"] is None:
            return saved
        try:
            details = self.reader.details(handed_out - self.redone)
            if not self.redone:
                self.reader.context.check(details)
        except InvalidError as error:
            logger.info("a resume will read the epoch again: %s", error)
            return saved | {"lead": None}
        drawn = differing(self.drawn or {}, self.origin.start)
        return saved | {"details": details, "drawn": drawn}


@dataclasses.dataclass
class _Skip:
    """What the loaders of one resume share."""

    #: The generators with which the next loader reads its first real batch.
    numbers: States
    #: Whether the wrapper has asked a loader for more than its copies.
    has_run_out: bool = False
    #: Whether the wrapper's batches are still being dropped.
    is_running: bool = True


class ByInnerLoaders(ByIterator):
    """`readers` are those of the loaders inside `data`."""

    def __init__(self, data: Any, readers: list[Reader], context: Context) -> None:
        super().__init__(data, context)
        self._first = readers[0]
        self._taps = {id(reader.data): _Tap(reader) for reader in readers}
        self._order = of_accelerate.Order(data) if _data_libraries.is_of_accelerate(data) else None
        #: The wrapper's own iterator.
        self._iterator: Iterator[Any] = iter(())

    def rows(self) -> int | None:
        return self._first.rows() if len(self._taps) == 1 else None

    def replicas(self) -> int:
        return self._first.replicas()

    def batch_size(self) -> int:
        return self._first.batch_size()

    def has_own_position(self) -> bool:
        return all(tap.reader.has_own_position() for tap in self._taps.values())

    def weakness(self) -> str | None:
        taps = [tap for tap in self._taps.values() if tap.passes]
        return next(filter(None, (tap.reader.weakness() for tap in taps)), None)

    def details(self, batches: int) -> dict[str, Any]:
        details = super().details(batches)
        if self._stateful is None:
            details["inner"] = [tap.saved(batches) for tap in self._taps.values()]
            details["is_carried"] = any(tap.is_carried for tap in self._taps.values())
        if self._order is not None:
            details["order"] = self._order.state_dict()
        return details

    def details_for_later(self, batches: int) -> Callable[[], dict[str, Any]]:
        return Reader.details_for_later(self, batches)  # The taps move on too.

    def details_after_pass(self) -> dict[str, Any]:
        readers = [tap.reader for tap in self._taps.values()]
        return {"inner": [reader.storable(reader.details_after_pass()) for reader in readers]}

    def load_after_pass(self, details: dict[str, Any], change: Change) -> None:
        for tap, saved in zip(self._taps.values(), details.get("inner", ()), strict=False):
            tap.reader.load_after_pass(saved, change)

    def drop_pass(self) -> None:
        self._iterator = iter(())

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        if self._order is not None and "order" in at.details:
            self._order.load_state_dict(at.details["order"])
        inner = at.details.get("inner", [])
        # The wrapper may also have a loader that it does not read, such as one for validation.
        pairs = [
            pair for pair in zip(self._taps.values(), inner, strict=False) if pair[1]["passes"]
        ]
        if not pairs or len(inner) != len(self._taps):
            return super().resume(at, change)
        if self._can_skip(at, change, pairs):
            with self.generators.kept():
                iterator = self._skip(at, change, pairs)
            if iterator is not None:
                return iterator
        for tap, saved in pairs:
            tap.planned = (saved["passes"], functools.partial(_repeat_pass, tap, saved, change))
        iterator = super().resume(at, change)
        for tap, _ in pairs:
            tap.planned = None
        return iterator

    def _doubt(self, at: Position, change: Change) -> Doubt | None:
        doubt = super()._doubt(at, change)
        return _CARRIED if doubt is not None and at.details.get("is_carried") else doubt

    def _iter(self, epoch: int) -> Iterator[Any]:
        for tap in self._taps.values():
            tap.begin_epoch(epoch)
        with self._tapped():
            self._iterator = super()._iter(epoch)
        return self._iterator

    def _next(self, iterator: Iterator[Any]) -> Any:
        with self._tapped():
            batch = super()._next(iterator)
        for tap in self._taps.values():
            tap.note(self._count)
        return batch

    @contextlib.contextmanager
    def _tapped(self) -> Iterator[None]:
        _open_taps.update(self._taps)
        try:
            yield
        finally:
            for key in self._taps:
                _open_taps.pop(key, None)

    def _can_skip(self, at: Position, change: Change, pairs: list[tuple[_Tap, Any]]) -> bool:
        if any(saved["lead"] is None for _, saved in pairs):
            return False
        if change.is_none:
            # In its first batches, a wrapper may only look thin, and a replay costs nothing.
            return at.batches > AHEAD_MAX + 1 or not all(
                tap.reader.can_replay() for tap, _ in pairs
            )
        # `at.batches` follows the first loader, so all must have changed in the same way.
        factors = {fractions.Fraction(*strides(at, self.new_epoch(0)))}
        for tap, saved in pairs:
            before, now = strides(Position(**saved["origin"]), tap.reader.new_epoch(0))
            factors.add(fractions.Fraction(before, now))
        return len(factors) == 1

    def _skip(
        self, at: Position, change: Change, pairs: list[tuple[_Tap, Any]]
    ) -> Iterator[Any] | None:
        """Runs a thin wrapper over copies. None if that has not given the saved batch."""
        recent = self._recent_states(at, change) if change.is_none else []
        is_checked = bool(recent) and all(tap.redone for tap, _ in pairs)
        lead = max(saved["lead"] for _, saved in pairs)
        skip = _Skip(recent[-1 - lead] if is_checked else self.generators.states())
        can_go_back = all(tap.redone for tap, _ in pairs)
        for tap, saved in pairs:
            tap.planned = (1, functools.partial(_skip_pass, tap, saved, at, change, skip))
        try:
            iterator = self._begin_again(at)
            self._details |= {name: at.details[name] for name in FIRST_BATCH}
            if not can_go_back:
                iterator = self._over_copies(iterator, at.batches, skip)
            else:
                unchecked = max(at.batches - AHEAD_MAX - 1, 0)
                with self._tapped():
                    self._count = sum(1 for _ in itertools.islice(nexts(self._iterator), unchecked))
                self._advance(iterator, at.batches - unchecked, recent)
        except Exception as error:
            if not can_go_back:
                raise  # A loader has its saved state now, so it cannot begin the epoch again.
            logger.info("the wrapper of the data cannot skip batches: %r", error)
            return None
        finally:
            skip.is_running = False
            for tap, _ in pairs:
                tap.planned = None
        has_dropped = any(tap.taken > at.batches + saved["lead"] for tap, saved in pairs)
        if (can_go_back and has_dropped) or (is_checked and self._differs(at, "last")):
            # Accelerate's loaders begin with a collective, which one rank cannot repeat.
            if self._order is None:
                return None
            self.doubt = self._doubt(at, change)
        if not change.is_none:
            self._details |= dict.fromkeys(FIRST_BATCH)  # Today's first batch was not read.
        for tap, saved in pairs:
            tap.leads.add(saved["lead"])
            self.doubt = self.doubt or tap.reader.doubt
        return iterator

    def _over_copies(self, iterator: Iterator[Any], batches: int, skip: _Skip) -> Iterator[Any]:
        """Drops the wrapper's batches, but none that it has made after the copies had run out. It
        may have filtered those out, or have gone on to another loader.
        """
        self._count = batches
        with self._tapped():
            for batch in itertools.islice(nexts(self._iterator), batches):
                if skip.has_run_out:
                    return self._beginning_with(batch, iterator, self.generators.states())
        return iterator

    def _beginning_with(self, batch: Any, rest: Iterator[Any], numbers: States) -> Iterator[Any]:
        """`numbers` are the generators after the wrapper had made `batch`."""
        self.generators.load(numbers)
        yield self._next(iter([batch]))
        yield from rest


def _origin(tap: _Tap, saved: dict[str, Any], change: Change) -> Position:
    """The saved beginning of a pass. It becomes the tap's, with today's sizes."""
    origin = Position(**saved["origin"])
    origin.start = change.taken(origin.start)
    tap.origin = tap.reader.new_epoch(origin.epoch)
    tap.origin.start |= origin.start
    tap.origin.details = origin.details
    return origin


def _repeat_pass(tap: _Tap, saved: dict[str, Any], change: Change) -> _Pass:
    """The pass from its first batch, in the order that it had."""
    iterator = tap.reader.begin_again(_origin(tap, saved, change), change)
    return _Pass(tap, iterator, iterator)


def _skip_pass(
    tap: _Tap, saved: dict[str, Any], at: Position, change: Change, skip: _Skip
) -> _Pass:
    """A pass that begins with copies of its first real batch."""
    numbers = skip.numbers
    reader = tap.reader
    generators = reader.generators
    origin = _origin(tap, saved, change)
    drawn = change.taken(saved["drawn"])
    tap.drawn = tap.origin.start | drawn
    skipped = at.batches - tap.redone
    details = saved["details"] | {"drawn": tap.drawn}
    with generators.kept():
        iterator = reader.resume(
            dataclasses.replace(origin, batches=skipped, details=details), change
        )
        if skipped:  # Otherwise the sampler has yet to draw its order.
            generators.load(numbers)
        first = list(itertools.islice(nexts(iterator), 1))
        used = differing(generators.states(), numbers) if skipped else {}
    numbers.update(used)

    def real() -> Iterator[Any]:
        # If the copies have not lasted, the wrapper is making the next step's batch now.
        is_early = skip.is_running and not tap.redone
        generators.load(numbers if is_early else used)
        skip.has_run_out = True
        yield from first
        yield from nexts(iterator) if first else ()

    copies = _copies(first[0], skipped) if first else ()
    return _Pass(tap, itertools.chain(copies, real()), iterator)


def _copies(batch: Any, count: int) -> Iterator[Any]:
    """A wrapper may take entries out of a batch, so each copy has a container of its own."""
    model = copy.deepcopy(batch)
    if type(model) in (list, dict):
        return map(type(model), itertools.repeat(model, count))
    if hasattr(model, "keys"):
        return map(copy.copy, itertools.repeat(model, count))
    return itertools.repeat(model, count)
