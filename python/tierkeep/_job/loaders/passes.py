"""`Follower`: the position of one loader that a generator reads, and the way back to it.

A *pass* is one iteration over the loader. A resume runs the generator from its start, because the
generator may count its passes or keep values from its batches. It gets the loader's real batches,
and the newest pass gets the order that it had. If that has not led to the saved batch, and the
generator only passes batches on, the loader's own reader moves the loader there.

Only the newest pass has a position. Of the earlier ones, a checkpoint has only the lengths.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Iterator
from typing import Any

from tierkeep._job.loaders import position
from tierkeep._job.loaders.generators import States
from tierkeep._job.loaders.parts import has_only_samplers_of
from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import Doubt, Reader, nexts
from tierkeep._job.loaders.replayed import ByIterator
from tierkeep._job.loaders.sampled import BySampler
from tierkeep._state import _data_libraries
from tierkeep._state._rng import differing
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: The order that their samplers give depends on no earlier pass.
_LIBRARIES = ("torch", "torchdata", "accelerate")


@dataclasses.dataclass
class Passes:
    """What a checkpoint has of one loader."""

    #: Of the passes before the newest: pairs of a length, and how many in a row have had it.
    lengths: list[list[int]] = dataclasses.field(default_factory=list)
    #: How many batches the generator has got in the newest pass, and whether it has seen its end.
    given: int = 0
    has_ended: bool = False
    #: How many batches the generator had yielded before that pass.
    began_at: int = 0
    #: The `Position` of its beginning. None if the generator is done with the loader.
    origin: dict[str, Any] | None = None
    #: The generators before its first batch, as far as they differ from those of `origin`.
    drawn: States | None = None
    #: The loader's place in that pass. It differs from `given` only if release 0.4.0 has resumed
    #: with a new batch size.
    batches: int = 0
    #: `Reader.details` of that place, if the generator only passes batches on.
    details: dict[str, Any] | None = None
    #: The loader's own generators.
    generators: States = dataclasses.field(default_factory=dict)

    def close(self) -> None:
        """Counts the newest pass among the earlier ones."""
        if self.lengths and self.lengths[-1][0] == self.given:
            self.lengths = [*self.lengths[:-1], [self.given, self.lengths[-1][1] + 1]]
        else:
            self.lengths = [*self.lengths, [self.given, 1]]

    def count(self) -> int:
        return sum(times for _, times in self.lengths) + 1


class Follower:
    """Begins the passes of one loader. The caller counts their batches in `now`."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        self.now = Passes()
        #: How many passes have begun.
        self.passes = 0
        self.doubt: Doubt | None = None
        #: A plain loader over a stream, which may be a queue.
        self.is_stream = type(reader) is ByIterator
        self._origin = Position()
        self._is_prepared = _data_libraries.is_of_accelerate(reader.data)
        #: From `plan` until `settle`: the passes that the generator is to repeat.
        self._plan: Plan | None = None
        #: After a move, until the generator asks for one: the remaining batches of the newest pass.
        self.rest: Iterator[Any] | None = None

    def plan(self, saved: Passes, change: Change) -> Plan:
        """The next passes repeat `saved`."""
        self._plan = Plan(saved, change, self.reader)
        return self._plan

    def begin_pass(self, yielded: int) -> Iterator[Any]:
        """What `iter(loader)` returns, when the generator has yielded so many batches."""
        if self.passes:
            self.now.close()
        self.now = Passes(self.now.lengths, began_at=yielded)
        self.passes += 1
        self.rest = None
        plan = self._plan
        if plan is not None and self.passes == plan.passes and plan.saved.origin is not None:
            return self._repeated(plan)
        return self._begin()

    def note_first_batch(self) -> None:
        """Before it is read. Without workers, a sampler shuffles only now."""
        self.now.drawn = differing(self.reader.generators.states(), self._origin.start)

    def saved(self, *, is_unchanged: bool) -> Passes:
        """Later batches do not change the result."""
        generators = self.reader.generators
        states = generators.states()
        return dataclasses.replace(
            self.now,
            origin=dict(vars(self._origin)) if self._origin.kind else None,
            details=self._details() if is_unchanged else None,
            generators={name: states[name] for name in generators.own()},
        )

    def cancel(self) -> None:
        """The current pass continues as a new one."""
        self._plan = None

    def settle(self, *, is_exact: bool) -> bool:
        """Ends the repetition. Returns whether the loader is in the pass that it was in.
        `is_exact`: the generator has yielded the saved batch, with the same ranks and sizes.
        """
        plan, self._plan = self._plan, None
        if plan is None or self.passes < plan.passes:
            return False
        saved = plan.saved
        if saved.origin is not None:
            self.reader.generators.load(plan.change.taken(saved.generators))
            is_there = is_exact and (self.passes, self.now.given) == (plan.passes, plan.batches)
            if not is_there and plan.can_move and plan.batches and not saved.has_ended:
                self._move(plan)
            if not plan.at.is_at_end:
                self.doubt = plan.doubt or self.reader.doubt
        return self.passes == plan.passes

    def _details(self) -> dict[str, Any] | None:
        if self.is_stream or not self.now.given or not self._origin.kind:
            return None
        try:
            if isinstance(self.reader, BySampler):
                return self.reader.details(self.now.batches)
            details = self.reader.details_for_later(self.now.batches)()
            self.reader.context.check(details)
        except InvalidError as error:
            logger.info("a resume cannot move this loader by its state: %s", error)
            return None
        return details

    def _begin(self) -> Iterator[Any]:
        reader = self.reader
        epoch = reader.data.iteration if self._is_prepared else self.passes - 1
        self._origin = reader.new_epoch(epoch)
        self._origin.start = reader.generators.states()
        iterator = reader.begin(epoch)
        if isinstance(reader, BySampler):
            self._origin.details = reader.details_of_beginning()
        return iterator

    def _take_origin(self, plan: Plan) -> None:
        """The saved beginning of the newest pass, with today's sizes."""
        self._origin = self.reader.new_epoch(plan.origin.epoch)
        self._origin.start = self.reader.generators.states() | plan.origin.start
        self._origin.details = plan.origin.details
        if plan.saved.drawn is not None:
            self.now.drawn = plan.change.taken(plan.saved.drawn)
        if self._is_prepared:  # It counts its passes itself, and has not made them all.
            self.reader.data.set_epoch(plan.origin.epoch)

    def _repeated(self, plan: Plan) -> Iterator[Any]:
        self._take_origin(plan)
        iterator = self.reader.begin_again(plan.origin, plan.change)
        drawn, generators = self.now.drawn or {}, self.reader.generators

        def batches() -> Iterator[Any]:
            generators.load(drawn)
            yield from nexts(iterator)

        return batches()

    def _move(self, plan: Plan) -> None:
        with self.reader.generators.kept():
            self._take_origin(plan)
            self.now.given = self.now.batches = plan.batches
            details = (plan.saved.details or {}) | {"drawn": self.now.drawn or {}}
            at = dataclasses.replace(plan.origin, batches=plan.batches, details=details)
            self.rest = self._to_end(self.reader.resume(at, plan.change), plan.origin.epoch)

    def _to_end(self, iterator: Iterator[Any], epoch: int) -> Iterator[Any]:
        yield from nexts(iterator)
        if self._is_prepared:
            self.reader.data.set_epoch(epoch + 1)


class Plan:
    """The saved passes of a loader, converted to today's ranks and batch size."""

    def __init__(self, saved: Passes, change: Change, reader: Reader) -> None:
        self.saved = saved
        self.passes = saved.count()
        #: Whether the reader can find the saved row. For a sampler, a move is one more pass.
        has_place = saved.details is not None or saved.origin is None
        self.can_move = has_place and has_only_samplers_of(reader.data, *_LIBRARIES)
        now = reader.new_epoch(0)
        self.origin = now if saved.origin is None else Position(**saved.origin)
        self.origin.start = change.taken(self.origin.start)
        self.at = dataclasses.replace(self.origin, batches=saved.batches)
        before, after = position.strides(self.at, now)
        self.change = change._replace(has_other_batches=before != after)
        #: How many of today's batches of the newest pass were used.
        self.batches = position.batches_done(self.at, now, self.change)
        if saved.batches and reader.has_own_position():
            self.batches = max(self.batches, 1)
        self.doubt: Doubt | None = None
        if None not in (self.at.rows, now.rows) and self.at.rows != now.rows and not change.worlds:
            self.batches = 0
            self.doubt = Doubt(
                f"a loader in it had {self.at.rows} rows and has {now.rows} now, so it starts over",
                "A change at the end of a pass over that loader affects no row",
            )

    @property
    def is_moved(self) -> bool:
        """Whether the generator now yields another number of batches before the position."""
        return self.change.has_other_batches or self.batches != self.saved.given
