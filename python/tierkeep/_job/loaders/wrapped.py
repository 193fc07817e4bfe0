"""`ByInnerLoaders`: resumes an object that wraps loaders, such as one that moves batches to a GPU.

While the wrapper is asked for a batch, `iter(loader)` goes to a `_Tap`. That iterates with the
loader's own reader, and counts what the wrapper takes.

A resume reads the epoch again, because the wrapper may count its batches or keep values from them.
A loader that has begun again within the epoch then gets the order that it had.

A wrapper is *thin* if it has taken one batch of each loader for each of its own, throughout the
epoch. Its loaders then have positions of their own, which also fit other ranks and batch sizes. In
two cases a resume moves them there, and the wrapper gets only the rest of the epoch: if it is
Accelerate's, which keeps nothing, or if a loader has a state and cannot repeat the epoch.
"""

from __future__ import annotations

import contextlib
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
from tierkeep._state._types import is_a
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

    def take_origin(self, origin: Position) -> None:
        """The saved beginning of this pass, with today's sizes."""
        self.origin = self.reader.new_epoch(origin.epoch)
        self.origin.start |= origin.start
        self.origin.details = origin.details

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


class ByInnerLoaders(ByIterator):
    """`readers` are those of the loaders inside `data`."""

    fast_form = "pass the DataLoader itself, or give its wrapper state_dict and load_state_dict"

    def __init__(self, data: Any, readers: list[Reader], context: Context) -> None:
        super().__init__(data, context)
        self._first = readers[0]
        self._taps = {id(reader.data): _Tap(reader) for reader in readers}
        self._order = of_accelerate.Order(data) if _data_libraries.is_of_accelerate(data) else None
        #: The wrapper's own iterator.
        self._iterator: Iterator[Any] = iter(())
        #: During the resume of a thin wrapper: its taps, with what the checkpoint has of each.
        self._thin: list[tuple[_Tap, Any]] = []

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
        self._thin = pairs if self._is_thin(at, change, pairs) else []
        try:
            if self._thin and self._can_skip(at, change):
                return self._skip(at, change)
            for tap, saved in pairs:
                tap.planned = (saved["passes"], functools.partial(_repeat_pass, tap, saved, change))
            return super().resume(at, change)
        finally:
            self._thin = []
            for tap, _ in pairs:
                tap.planned = None

    def _begins_otherwise(self, at: Position, change: Change) -> bool:
        # Only a sampler may have been moved by the script, and that shows only without a change.
        may_show = change.is_none and any(tap.redone for tap, _ in self._thin)
        return (may_show or not self._thin) and super()._begins_otherwise(at, change)

    def _doubt(self, at: Position, change: Change) -> Doubt | None:
        if self._thin and not change.is_none:
            doubts = (
                tap.reader.doubt_of_replay(_place(saved, change, at.batches), change)
                for tap, saved in self._thin
            )
            return next(filter(None, doubts), None)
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

    def _is_thin(self, at: Position, change: Change, pairs: list[tuple[_Tap, Any]]) -> bool:
        if any(saved["lead"] is None for _, saved in pairs):
            return False
        # `at.batches` follows the first loader, so all must have changed in the same way.
        factors = {fractions.Fraction(*strides(at, self.new_epoch(0)))}
        for tap, saved in pairs:
            before, now = strides(Position(**saved["origin"]), tap.reader.new_epoch(0))
            factors.add(fractions.Fraction(before, now))
        return len(factors) == 1

    def _can_skip(self, at: Position, change: Change) -> bool:
        if not all(tap.reader.can_replay() for tap, _ in self._thin):
            return True
        # All ranks must take as many batches from a loader that the first rank reads for them.
        is_shard = is_a(self.data, "accelerate.data_loader", "DataLoaderShard")
        return is_shard and (at.batches > AHEAD_MAX + 1 or not change.is_none)

    def _skip(self, at: Position, change: Change) -> Iterator[Any]:
        """Moves the loaders, and lets the wrapper make its first batch from the rest."""
        now = self.generators.states()
        recent = self._recent_states(at, change) if change.is_none else []
        # Accelerate's wrapper makes the saved batch again, because it has read the next one ahead.
        repeats = self._order is not None
        numbers = [now, now, *recent][-2:] if repeats else [now, now]
        for tap, saved in self._thin:
            rest = functools.partial(
                _rest_of_pass, tap, saved, at, change, numbers, repeats=repeats
            )
            tap.planned = (1, rest)
        iterator = self._begin_again(at)
        self.generators.load(now)
        self._details |= {key: at.details[key] if change.is_none else None for key in FIRST_BATCH}
        self._count = at.batches - repeats
        self._recent.extend(recent[: len(recent) - repeats])
        first = self._advance(iterator, 1, recent if repeats else [])
        for tap, saved in self._thin:
            tap.leads = {saved["lead"]}
            self.doubt = self.doubt or tap.reader.doubt
        if not repeats:
            return self._beginning_with(first, iterator, self.generators.states())
        if recent and self._differs(at, "last"):
            self.doubt = self._doubt(at, change)
        return iterator

    def _beginning_with(
        self, first: list[Any], rest: Iterator[Any], drawn: States
    ) -> Iterator[Any]:
        """`drawn` are the generators after the wrapper had made `first`."""
        self.generators.load(drawn)
        yield from first
        yield from rest if first else ()


def _origin(saved: dict[str, Any], change: Change) -> Position:
    """The saved beginning of a loader's pass."""
    origin = Position(**saved["origin"])
    origin.start = change.taken(origin.start)
    return origin


def _place(saved: dict[str, Any], change: Change, batches: int) -> Position:
    """The place of a thin wrapper's loader, after so many of today's batches."""
    return dataclasses.replace(_origin(saved, change), batches=batches, details=saved["details"])


def _repeat_pass(tap: _Tap, saved: dict[str, Any], change: Change) -> _Pass:
    """The pass from its first batch, in the order that it had."""
    origin = _origin(saved, change)
    tap.take_origin(origin)
    iterator = tap.reader.begin_again(origin, change)
    return _Pass(tap, iterator, iterator)


def _rest_of_pass(
    tap: _Tap, saved: Any, at: Position, change: Change, numbers: list[States], *, repeats: bool
) -> _Pass:
    """A sampler gives the saved batch again, but the wrapper gets that only if it `repeats`.
    `numbers` are the generators for that batch, and for the next.
    """
    generators = tap.reader.generators
    tap.take_origin(_origin(saved, change))
    tap.drawn = tap.origin.start | change.taken(saved["drawn"])
    place = _place(saved, change, at.batches - tap.redone)
    place.details = place.details | {"drawn": tap.drawn}
    iterator = tap.reader.resume(place, change)
    if place.batches:  # Otherwise the sampler has yet to draw its order.
        generators.load(numbers[0])
    again = list(itertools.islice(nexts(iterator), tap.redone))
    generators.load(numbers[1])
    again = again if repeats else []
    tap.taken = at.batches - len(again)
    return _Pass(tap, itertools.chain(again, nexts(iterator)), iterator)
