"""`ByGenerator`: resumes a generator, such as `while True: yield from loader`.

It can be read only once, so a resume has one try. That runs the generator from its start, until
each loader in it is in the pass that it was in, and the generator has yielded as many batches as
before. `watched` finds the loaders, and `passes` repeats their passes. A generator without a loader
is read again like any other iterable.
"""

from __future__ import annotations

import inspect
import itertools
import logging
import types
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._job.loaders import checksums
from tierkeep._job.loaders.generators import Generators, States
from tierkeep._job.loaders.parts import is_loader, length_of, parts_of, samplers_of
from tierkeep._job.loaders.passes import Follower, Passes, Plan
from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import Context, Doubt, Reader, accessors_of, cannot_follow
from tierkeep._job.loaders.replayed import AHEAD_MAX, ByIterator, other_last_batch
from tierkeep._job.loaders.watched import Watch
from tierkeep._state._rng import differing
from tierkeep._state._variables import attributes

logger = logging.getLogger("tierkeep")

_OTHER_PASSES = Doubt(
    "the generator does not read its loaders as it did before the restart",
    "Let it choose between loaders with a seeded generator of its own, which training does not use",
)
_OTHER_CYCLE = Doubt(
    "itertools.cycle has loaded its batches again, and they are now augmented with other numbers",
    "Write `while True: yield from loader` instead",
)
#: So many batches of `itertools.cycle` are checked for numbers that they share with training.
_CYCLE_CHECKED = 64


def is_generator(data: Any) -> bool:
    """Whether `data` is an iterator without a way back: a generator, or one of Python's own."""
    kind = type(data)
    return (
        kind in (types.GeneratorType, map, filter, zip, enumerate) or kind.__module__ == "itertools"
    )


def may_hide_loaders(data: Any) -> bool:
    """Whether `data` has no length, and no attribute shows what its generator reads."""
    has_loader = any(map(is_loader, parts_of(data).values()))
    is_made = inspect.isgeneratorfunction(type(data).__iter__)
    return is_made and not has_loader and length_of(data) is None


class ByGenerator(ByIterator):
    """`reader_of` chooses the reader of a loader in `data`."""

    fast_form = "pass a DataLoader itself, or an object with state_dict and load_state_dict"

    def __init__(
        self, data: Any, context: Context, reader_of: Callable[[Any, Context], Reader]
    ) -> None:
        super().__init__(data, context)
        # The generator refers to the watch. With a reference back, its workers would outlive it.
        inner = context._replace(generators=Generators(None), is_inner=True, may_be_moved=False)

        def follows(loader: Any) -> bool:
            """If the state has a part of the loader, the restore has moved it already."""
            parts = parts_of(loader).values()
            return not any(id(one) in inner.in_state and accessors_of(one) for one in parts)

        def reader_within(loader: Any) -> Reader:
            reader = reader_of(loader, inner._replace(generators=Generators(loader)))
            inner.on_loader(reader)
            return reader

        self._loaders = Watch(context.changes, follows, reader_within)
        self._generator = data
        self._has_begun = False
        #: The first batch, while it is the only one. Lightning may read it before the restore.
        self._early: list[Any] = []
        #: Only for `itertools.cycle`: the generators after its newest batch.
        self._after: States = {}

    def _readers(self) -> list[Reader]:
        return [follower.reader for follower in self._loaders.followers().values()]

    def weakness(self) -> str | None:
        return next(filter(None, (reader.weakness() for reader in self._readers())), None)

    def begin(self, epoch: int) -> Iterator[Any]:
        is_over = self._has_begun and not self.context.is_inner
        return iter(()) if is_over else super().begin(epoch)

    def details(self, batches: int) -> dict[str, Any]:
        return self.details_for_later(batches)()

    def details_for_later(self, batches: int) -> Callable[[], dict[str, Any]]:
        frozen, watch = self._frozen(), self._loaders
        loaders = watch.saved()
        flags = {"is_unchanged": watch.is_unchanged, "is_passed_on": False}  # 0.4.0 reads both.

        def details() -> dict[str, Any]:
            found = flags | {"loaders": [dict(vars(one)) for one in loaders]} if loaders else {}
            return ByIterator.details(frozen, batches) | found

        return details

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        resume = self._resume_loaders if "loaders" in at.details else super().resume
        iterator = resume(at, change)
        self._details["shares_draws"] = at.details.get("shares_draws", False)
        if self._details["shares_draws"] and at.batches > AHEAD_MAX + 1:
            self.doubt = self.doubt or _OTHER_CYCLE
        return iterator

    def _resume_loaders(self, at: Position, change: Change) -> Iterator[Any]:
        replay = _Replay(at, change, self._loaders)
        recent = self._recent_states(at, change)
        iterator = self._begin_again(at)
        last = self._advance(iterator, 1, recent, at.batches - 1)
        if not self._has_begun_again(at, change, replay):
            replay.cancel()
            return self._from_start(last, iterator)
        logger.info("reading %d batches again, to reach the position in the data", at.batches)
        while last and not replay.is_over():
            if 0 < (distance := at.batches - self._loaders.yielded) <= len(recent):
                self.generators.load(recent[-distance])
            try:
                last = [self._loaders.next(self._generator)]
            except StopIteration:
                last = []
            replay.align()
            self._report_if_slow()
        self._last = checksums.Sample(last[0] if last else None)
        self._recent.extend(recent)
        self.doubt = replay.settle(has_other_batch=self._differs(at, "last"))
        is_beyond = replay.is_beyond()
        self.batches = self._loaders.yielded - is_beyond
        return itertools.chain(last if is_beyond else (), iterator)

    def _has_begun_again(self, at: Position, change: Change, replay: _Replay) -> bool:
        """After the first batch. If that is a new one, the generator may read from a queue, or
        from a position in the script's state. But a data set may also augment without a seed.
        """
        if self._details.get("epochs") not in (None, at.details.get("epochs")):
            return False
        if not change.is_none or not self._differs(at, "first") or self._has_same_rows(at):
            return True
        if not replay.plans:  # The script has read from the generator before the loop.
            return replay.saved[0].began_at > 0
        plan, follower = replay.plans[0]
        if self.context.may_be_moved and not plan.can_move:
            return False
        return plan.saved.origin is not None and not follower.is_stream

    def _iter(self, epoch: int) -> Iterator[Any]:
        self._has_begun = True
        batches = map(self._loaders.next, itertools.repeat(self._generator))
        return itertools.chain(self._early, batches)

    def _next(self, iterator: Iterator[Any]) -> Any:
        self._early = []
        if type(self.data) is not itertools.cycle or self._count >= _CYCLE_CHECKED:
            return super()._next(iterator)
        before = self.generators.states()
        of_training = differing(self._after, before)
        batch = super()._next(iterator)
        self._after = self.generators.states()
        if of_training.keys() & differing(self._after, before).keys():
            self._details["shares_draws"] = True
        return batch

    def _note_first(self, batch: Any) -> None:
        super()._note_first(batch)
        self._early = [batch] if self.context.is_inner and self._loaders.yielded == 1 else []
        if readers := self._readers():
            samplers = samplers_of(readers[0].data).values()
            epochs = [attributes(sampler).get("epoch") for sampler in samplers]
            self._details["epochs"] = [epoch for epoch in epochs if type(epoch) is int]


class ByFirstEpoch(ByGenerator):
    """An object whose `__iter__` is a generator. An endless one never leaves its first epoch, so
    only that is watched.
    """

    def begin(self, epoch: int) -> Iterator[Any]:
        return ByIterator.begin(self, epoch)

    def details(self, batches: int) -> dict[str, Any]:
        has_passes = self._has_begun and sum(one.count() for one in self._loaders.saved()) > 1
        return super().details(batches) if has_passes else ByIterator.details(self, batches)

    def _has_begun_again(self, at: Position, change: Change, replay: _Replay) -> bool:
        return True

    def _iter(self, epoch: int) -> Iterator[Any]:
        self._has_begun = False
        if epoch:
            return super(ByGenerator, self)._iter(epoch)
        self._generator = iter(self.data)
        return super()._iter(epoch)


class _Replay:
    """Gives each loader its saved passes, and knows when the generator is at the position."""

    def __init__(self, at: Position, change: Change, watch: Watch) -> None:
        self._at = at
        self._change = change
        self._watch = watch
        self.saved = [Passes(**one) for one in at.details["loaders"]]
        #: For the loaders that the generator has come to, apart from those that it has dropped.
        self.plans: list[tuple[Plan, Follower]] = []
        self._found = 0
        self._newest = max(self.saved, key=lambda one: one.began_at)
        self._is_aligned = False
        self.has_other_batches = self._is_moved = False
        watch.is_unchanged = at.details["is_unchanged"]
        watch.on_loader = self._plan
        for number, follower in watch.followers().items():
            self._plan(number, follower)

    def _plan(self, number: int, follower: Follower) -> None:
        self._found = number + 1
        alive = self._watch.followers().values()
        self.plans = [pair for pair in self.plans if pair[1] in alive]
        if number < len(self.saved):
            plan = follower.plan(self.saved[number], self._change)
            self.plans.append((plan, follower))
            self.has_other_batches |= plan.change.has_other_batches
            self._is_moved |= plan.is_moved

    def align(self) -> None:
        """Counts from the newest pass. In another order, earlier ones may yield other numbers."""
        for plan, follower in () if self._is_aligned else self.plans:
            if plan.saved is self._newest and follower.passes == plan.passes:
                self._is_aligned = True
                if not self._is_moved:
                    self._watch.yielded += plan.saved.began_at - follower.now.began_at
                    follower.now.began_at = plan.saved.began_at

    def is_over(self) -> bool:
        yielded, batches = self._watch.yielded, self._at.batches
        if yielded < batches and not self._is_moved:
            return False
        if self._found >= len(self.saved) and all(_has_reached(*pair) for pair in self.plans):
            return True
        # An edited generator may never get there.
        return yielded > batches * (1024 if self._is_moved else 4) + 100

    def is_beyond(self) -> bool:
        """Whether the last batch has rows that training has not had."""
        pairs = (pair for pair in self.plans if pair[0].is_moved)
        return any(f.passes == plan.passes and f.now.given > plan.batches for plan, f in pairs)

    def cancel(self) -> None:
        self._watch.on_loader = None
        for _, follower in self.plans:
            follower.cancel()

    def settle(self, *, has_other_batch: bool) -> Doubt | None:
        """Moves the loaders that may not be at their rows, and returns the verdict."""
        self._watch.on_loader = None
        is_exact = self._change.is_none and not self.has_other_batches and not has_other_batch
        are_there = [follower.settle(is_exact=is_exact) for _, follower in self.plans]
        doubt = next(filter(None, (follower.doubt for _, follower in self.plans)), None)
        change = self._change._replace(has_other_batches=self.has_other_batches)
        if doubt is not None:
            return doubt
        if self._found != len(self.saved) or not all(are_there):
            return cannot_follow(change) if change.worlds or self._is_moved else _OTHER_PASSES
        if change.worlds or change.has_other_batches:
            return None if all(map(self._fits, self.plans)) else cannot_follow(change)
        # A data set may augment without a seed. The readers have checked the rows.
        is_known = self._watch.is_unchanged and all(plan.can_move for plan, _ in self.plans)
        is_checked = change.is_none and not is_known
        return other_last_batch(self._at) if is_checked and has_other_batch else None

    def _fits(self, pair: tuple[Plan, Follower]) -> bool:
        """Whether the batches have led to the same row, although their form has changed."""
        plan, follower = pair
        read = sum(
            one.given + sum(size * times for size, times in one.lengths) for one in self.saved
        )
        is_counted = read == self._at.batches and not self._change.worlds and not follower.is_stream
        return is_counted or (plan.can_move and self._watch.is_unchanged)


def _has_reached(plan: Plan, follower: Follower) -> bool:
    is_within = not plan.is_moved or follower.now.given >= plan.batches or follower.now.has_ended
    return follower.passes > plan.passes or (follower.passes == plan.passes and is_within)
