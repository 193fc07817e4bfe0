"""`Follower`: the position of one loader that a generator reads, and the way back to it.

A *pass* is one iteration over the loader. A resume runs the generator from its start, because the
generator may count its passes and batches. A follower answers it in one of two ways:

- With *stand-ins*: it reads one batch, and repeats that as often as each pass had batches. Then it
  moves the loader with the loader's own reader.
- With the real batches. The newest pass gets the order that it had.

# Invariants

- No stand-in is given out after `settle`.
- Only the newest pass has a position. Of the earlier ones, a checkpoint has only the lengths.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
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
    #: The loader's place in that pass. After a new batch size, this is not `given`.
    batches: int = 0
    #: `Reader.details` of that place, if a resume may use stand-ins.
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
        #: The stand-in, and the real batches after the position.
        self._model: list[Any] = []
        self._rest: Iterator[Any] | None = None

    def plan(self, saved: Passes, change: Change, *, is_passed_on: bool) -> Plan:
        """The next passes repeat `saved`. `is_passed_on`: the generator does not use batches."""
        has_history = not has_only_samplers_of(self.reader.data, *_LIBRARIES)
        # Reading the stand-in is one more pass for such a sampler, unless it replaces the first.
        can_skip = not has_history or (isinstance(self.reader, BySampler) and bool(saved.lengths))
        has_place = saved.details is not None or saved.origin is None
        is_real = not (is_passed_on and can_skip and has_place) or self.is_stream
        self._plan = Plan(saved, change, self.reader, is_real=is_real, has_history=has_history)
        return self._plan

    def begin_pass(self, yielded: int) -> Iterator[Any]:
        """What `iter(loader)` returns, when the generator has yielded so many batches."""
        if self.passes:
            self.now.close()
        self.now = Passes(self.now.lengths, began_at=yielded)
        self.passes += 1
        self._rest = None
        plan = self._plan
        if plan is None or self.passes > plan.passes:
            return self._begin()
        is_newest = self.passes == plan.passes and plan.saved.origin is not None
        if plan.is_real:
            return self._repeated(plan) if is_newest else self._begin()
        length = next(plan.lengths)
        if not self._model:
            return self._skipped(plan, self._begin(), length, is_newest=is_newest)
        if plan.has_history and not is_newest:
            indices = itertools.islice(self.reader.data._index_sampler, length + 1)
            collections.deque(indices, maxlen=0)
        self._origin, self.now.drawn = Position(), {}
        return self._skipped(plan, None, length, is_newest=is_newest)

    def note_first_batch(self) -> None:
        """Before it is read. Without workers, a sampler shuffles only now."""
        self.now.drawn = differing(self.reader.generators.states(), self._origin.start)

    def saved(self, *, is_passed_on: bool) -> Passes:
        """Later batches do not change the result."""
        generators = self.reader.generators
        states = generators.states()
        return dataclasses.replace(
            self.now,
            origin=dict(vars(self._origin)) if self._origin.kind else None,
            details=self._details() if is_passed_on else None,
            generators={name: states[name] for name in generators.own()},
        )

    def cancel(self) -> None:
        """The first pass, of which at most one batch was read, continues as a new one."""
        self._plan, self._model = None, []

    def settle(self) -> bool:
        """Ends the repetition. Returns whether the loader is in the pass that it was in."""
        plan = self._plan
        if plan is None:
            return False
        is_there = self.passes == plan.passes
        if is_there and plan.saved.origin is not None:
            if not plan.is_real and self._rest is None:
                self._move(plan)
            self.reader.generators.load(plan.change.taken(plan.saved.generators))
            if not plan.at.is_at_end:
                self.doubt = plan.doubt or self.reader.doubt
        self.cancel()
        return is_there

    def _details(self) -> dict[str, Any] | None:
        if self.is_stream or not self.now.given or not self._origin.kind:
            return None
        try:
            if isinstance(self.reader, BySampler):
                return self.reader.details(self.now.batches)
            details = self.reader.details_for_later(self.now.batches)()
            self.reader.context.check(details)
        except InvalidError as error:
            logger.info("a resume will read the earlier batches again: %s", error)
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

    def _skipped(
        self, plan: Plan, real: Iterator[Any] | None, length: int, *, is_newest: bool
    ) -> Iterator[Any]:
        """`real` has the stand-in. An open pass has stand-ins for as long as the generator asks,
        because one that picks its loaders at random may now pick others.
        """
        if real is not None:
            self._model = list(itertools.islice(nexts(real), 1))
            yield from self._model
            if self._plan is None and self._rest is None:
                yield from nexts(real)
            del real
            if self._rest is None:
                self._origin = Position()  # The reader is not where the generator is.
        is_open = is_newest and not plan.saved.has_ended
        while self._model and (is_open or self.now.given < length):
            yield self._model[0]
        if is_newest and self._rest is None and self._plan is not None:
            self._move(plan)
        if self._rest is not None:
            rest, self._rest = self._rest, iter(())
            yield from nexts(rest)
            if self._is_prepared:
                self.reader.data.set_epoch(plan.origin.epoch + 1)

    def _move(self, plan: Plan) -> None:
        generators = self.reader.generators
        generators.load(plan.change.taken(plan.saved.generators))
        with generators.kept():
            self._take_origin(plan)
            self.now.batches = plan.batches
            if not plan.batches:
                self._rest = self.reader.begin_again(plan.origin, plan.change)
                self.now.drawn = None
                return
            details = (plan.saved.details or {}) | {"drawn": self.now.drawn or {}}
            at = dataclasses.replace(plan.origin, batches=plan.batches, details=details)
            self._rest = self.reader.resume(at, plan.change)


class Plan:
    """The saved passes of a loader, converted to today's ranks and batch size."""

    def __init__(
        self, saved: Passes, change: Change, reader: Reader, *, is_real: bool, has_history: bool
    ) -> None:
        self.saved = saved
        self.passes = saved.count()
        #: Whether the generator gets real batches, and whether the sampler must make all passes.
        self.is_real = is_real
        self.has_history = has_history
        earlier = (length for length, times in saved.lengths for _ in range(times))
        self.lengths = itertools.chain(earlier, [saved.given])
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
        return self.is_real and (self.change.has_other_batches or self.doubt is not None)
