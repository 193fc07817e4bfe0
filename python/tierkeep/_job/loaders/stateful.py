"""Readers for data that has its position as a state.

# Invariants

- The data gets the state that it gave, as in its own resume. Only the counts of torchdata's states
  are converted, and only if the rows do not depend on a worker or a rank.
- If the script's state has the object, the restore has loaded it already.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base import _advice
from tierkeep._job.loaders import of_accelerate, sampled
from tierkeep._job.loaders.checksums import checksum
from tierkeep._job.loaders.generators import States
from tierkeep._job.loaders.parts import loader_class, parts_of
from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import Context, Doubt, Reader, accessors_of, cannot_follow, nexts
from tierkeep._state import _data_libraries
from tierkeep._state._rng import plain
from tierkeep._state._variables import attributes
from tierkeep._state.torch import _data_position, _loader_start
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

_FINISHED = "_iterator_finished"
_NOTE_STATE = "_update_state_dict"


class ByState(Reader):
    """Data whose `holder` has the state. That is the data itself, or its data set."""

    kind = "state"

    def __init__(self, data: Any, holder: Any, context: Context) -> None:
        super().__init__(data, context)
        self._holder = holder
        self._is_in_state = id(holder) in context.in_state

    def weakness(self) -> str | None:
        return _data_libraries.lost_buffer(self.data)

    def can_replay(self) -> bool:
        return False

    def has_own_position(self) -> bool:
        return True

    def details(self, batches: int) -> dict[str, Any]:
        return {} if self._is_in_state else {"state": accessors_of(self._holder).state_dict()}

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        holder = accessors_of(self._holder)
        # The state of a data set counts rows. That of a loader may count batches.
        has_other_count = change.has_other_batches and self._holder is self.data
        has_other_part = change.is_other_rank or change.worlds or has_other_count
        if has_other_part and not _data_libraries.fits_any_layout(self.data):
            self.doubt = cannot_follow(change)
        if "state" in at.details:
            self.set_epoch(at.epoch)
            if not self._load_if_it_fits(at.details["state"], change):
                return self._replayed(at)
        elif self._is_in_state:
            restored = copy.deepcopy(holder.state_dict())
            self.set_epoch(at.epoch)
            if checksum(holder.state_dict()) != checksum(restored):  # It has rewound the data.
                holder.load_state_dict(restored)
        else:
            return self._replayed(at)
        # The holder may have passed the state on to a loader of torchdata, which then must not
        # draw the numbers for this epoch again.
        _loader_start.defer([self._holder])
        return self._without_new_seed(_data_libraries.rest_of_epoch(self.data))

    def state_between_passes(self) -> dict[str, Any]:
        return copy.deepcopy(self.storable(self.details_after_pass()))

    def begin_again(self, origin: Position, change: Change) -> Iterator[Any]:
        if "state" not in origin.details or not change.is_none:
            return super().begin_again(origin, change)
        accessors_of(self._holder).load_state_dict(copy.deepcopy(origin.details["state"]))
        self.generators.load(origin.start)
        iterator = self.begin(origin.epoch)
        first = list(itertools.islice(nexts(iterator), 1))
        if not first:  # That was the empty rest of the pass before.
            return super().begin_again(origin, change)
        return itertools.chain(first, nexts(iterator))

    def details_after_pass(self) -> dict[str, Any]:
        return {"state": accessors_of(self._holder).state_dict()}

    def load_after_pass(self, details: dict[str, Any], change: Change) -> None:
        if "state" in details:
            self._load_if_it_fits(details["state"], change)

    def _replayed(self, at: Position) -> Iterator[Any]:
        """Begins the epoch again, and drops the batches before `at`."""
        iterator = self.begin(at.epoch)
        logger.info("reading %d batches again, to reach the position in the data", at.batches)
        for _ in itertools.islice(nexts(iterator), at.batches):
            pass
        return iterator

    def _without_new_seed(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """A `DataLoader` draws a seed for its workers when it creates its iterator, and some
        subclasses do that only for the first batch. The earlier start has drawn this epoch's seed.
        """
        # Accelerate's loader only pretends to be a `DataLoader`, so `isinstance` would count it.
        loaders = [
            it for it in parts_of(self.data).values() if issubclass(type(it), loader_class())
        ]
        with contextlib.ExitStack() as undo:
            for loader in loaders:
                members = vars(loader)
                if "_get_iterator" not in members:
                    members["_get_iterator"] = self.generators.kept()(loader._get_iterator)
                    undo.callback(members.pop, "_get_iterator")
            first = list(itertools.islice(nexts(iterator), 1))
        if first:
            yield first.pop()
            yield from nexts(iterator)

    def _load_if_it_fits(self, state: Any, change: Change) -> bool:
        adapted = _data_libraries.with_todays_last_batch(self.data, state)
        if adapted is not None:
            self.doubt = cannot_follow(change)
        try:
            accessors_of(self._holder).load_state_dict(adapted or state)
        except Exception as error:
            if not change.worlds:
                raise
            logger.info("the data has refused the state of other ranks: %r", error)
            self.doubt = cannot_follow(change)
            return False
        return True


class ByLoaderState(ByState):
    """torchdata's `StatefulDataLoader`, whose position also fits other workers and ranks."""

    kind = "torchdata"

    def __init__(self, data: Any, holder: Any, context: Context) -> None:
        super().__init__(data, holder, context)
        self.repeats_draws = context.is_inner

    def replicas(self) -> int:
        return _data_position.replicas(self.data) or 1

    def batch_size(self) -> int:
        return sampled.batch_size(self.data)

    def state_between_passes(self) -> dict[str, Any]:
        return {}  # Asking for the state would start the loader.

    def details(self, batches: int) -> dict[str, Any]:
        return super().details(batches) | {"sampler": self._kind_of_sampler()}

    def details_after_pass(self) -> dict[str, Any]:
        return {} if self.data._iterator is None else self.details(0)

    def load_after_pass(self, details: dict[str, Any], change: Change) -> None:
        loader = self.data
        if "state" not in details or self._has_other_sampler(details):
            return
        if change.worlds and _data_position.is_stored_in_workers(loader, details["state"]):
            return
        _loader_start.defer(loader)
        try:
            state = _data_position.fitted(loader, loader.state_dict(), details["state"], None, "")
        except InvalidError as error:
            logger.info("the next epoch begins without the loader's state: %s", error)
            return
        self._load(state | {_FINISHED: True})
        _loader_start.start_persistent_workers(loader)

    def _kind_of_sampler(self) -> str:
        return type(_data_position.sampler_of(self.data)).__name__

    def _has_other_sampler(self, details: dict[str, Any]) -> bool:
        """Lightning uses another sampler on several ranks, which would refuse the saved state."""
        return details.get("sampler") not in (None, self._kind_of_sampler())

    def has_own_position(self) -> bool:
        return accessors_of(self.data.dataset) is not None or sampled.has_stream(self.data)

    def can_replay(self) -> bool:
        has_own_order = accessors_of(_data_position.sampler_of(self.data))
        has_history = self.has_own_position() or has_own_order or self.data.persistent_workers
        return not (self._is_in_state or has_history)

    def doubt_of_replay(self, at: Position, change: Change) -> Doubt | None:
        has_other_rows = change.is_other_rank or change.worlds
        is_dealt = _data_position.replicas(self.data) is not None
        return cannot_follow(change) if has_other_rows and not is_dealt else None

    def weakness(self) -> str | None:
        if self._is_in_state:
            return None  # The restore has warned.
        if self.repeats_draws and attributes(_data_position.sampler_of(self.data)).get("generator"):
            return None
        return _data_position.inexact(self.data, [self.data.generator])

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        loader = self.data
        has_buffer = not self._is_in_state and _data_libraries.shuffle_buffer(loader) > 0
        self.generators.load(at.start)  # A sampler or a stream without a state begins again.
        # `datasets` fails on the state of a buffer from other ranks.
        if change.worlds and (has_buffer or self._has_other_sampler(at.details)):
            self.doubt = cannot_follow(change)
            return self._replayed(at)
        if "state" not in at.details and not self._is_in_state:
            return self._replayed(at)
        _loader_start.defer(loader)
        saved = at.details.get("state") or loader.state_dict()
        is_indexed = not _data_position.is_stored_in_workers(loader, saved)
        is_dealt = is_indexed and _data_position.replicas(loader) is not None
        has_other_rows = (change.is_other_rank or change.worlds) and not is_dealt
        if has_other_rows and not self._is_in_state:
            self.doubt = cannot_follow(change)
        # The state counts the rows of one rank, which change also if the global batch does not.
        has_other_form = (at.replicas, at.batch_size) != (self.replicas(), self.batch_size())
        is_size_known = at.batch_size != 0
        if is_indexed and is_size_known and has_other_form:
            self._load(_data_position.moved(loader, loader.state_dict(), saved, at.batches))
        elif "state" in at.details:
            worlds = _data_position.WorldSizes(at.replicas, self.replicas())
            with _advice.without_arguments():
                state = _data_position.fitted(loader, loader.state_dict(), saved, worlds, "data")
            self._load(state)
        if loader.state_dict().get(_FINISHED):
            return iter(())  # The loader would begin the next epoch under this one's number.
        if has_buffer and loader.num_workers:
            return self._continued_or_replayed(at)
        return self.begin(at.epoch)

    def _continued_or_replayed(self, at: Position) -> Iterator[Any]:
        """In workers, `datasets` fails on some states of a shuffled stream."""
        try:
            iterator = self.begin(at.epoch)
            return itertools.chain(list(itertools.islice(iterator, 1)), iterator)
        except IndexError as error:
            logger.info("the stream has failed on its own state: %r", error)
        self.data.load_state_dict({})
        return self._replayed(at)

    def _load(self, state: dict[str, Any]) -> None:
        with _advice.without_arguments():
            self.data.load_state_dict(state)
            _loader_start.defer(self.data)


class _ReadAhead:
    """Accelerate reads one batch ahead, and a resume reads that again. Without workers, it must
    then be augmented with the numbers that it had. The loader notes its state before each read.
    """

    def __init__(self, loader: Any, context: Context) -> None:
        self._loader = loader
        self._generators = context.generators
        #: The generators before the newest read.
        self.before: dict[str, Any] = {}
        #: After a resume: the generators for all that follows the repeated read.
        self._restored: States = {}
        if not loader.num_workers and hasattr(type(loader), _NOTE_STATE):
            context.changes.make(self, self._install)

    def _install(self) -> Callable[[], None]:
        """Replaces what an earlier loop has installed. Returns the function that undoes this."""
        loader = self._loader
        watch = self._generators.watcher()

        def method() -> None:
            self._generators.load(self._restored)
            self._restored = {}
            self.before = watch()
            getattr(type(loader), _NOTE_STATE)(loader)

        def undo() -> None:
            if vars(loader).get(_NOTE_STATE) is method:
                del vars(loader)[_NOTE_STATE]

        vars(loader)[_NOTE_STATE] = method
        return undo

    def repeated(self, before: States) -> Iterator[Any]:
        """The loader's batches, of which the first is read with the generators `before`."""
        if before:
            self._restored = self._generators.states()
            self._generators.load(before)
        yield from self._loader


class ByPreparedState(Reader):
    """A loader that Accelerate has prepared with `use_stateful_dataloader`."""

    kind = "state"

    def __init__(self, data: Any, context: Context) -> None:
        super().__init__(data, context)
        self._order = of_accelerate.Order(data)
        self._place = of_accelerate.Place(data)
        of_accelerate.fix_positions(context.changes)
        of_accelerate.drop_unseeded_order(data)
        self._ahead = _ReadAhead(data, context)

    def rows(self) -> int | None:
        return _data_position.dataset_length(self.data)

    def replicas(self) -> int:
        return sampled.replicas(self.data.base_dataloader)

    def batch_size(self) -> int:
        return sampled.batch_size(self.data.base_dataloader)

    def weakness(self) -> str | None:
        shuffling = sys.modules["torch"].utils.data.RandomSampler
        if self._order.has_seed or not isinstance(self._order.sampler, shuffling):
            return _data_libraries.lost_buffer(self.data.base_dataloader)
        return (
            "it is shuffled without a seed, so a resume reads the rows in another order: use "
            "DataLoaderConfiguration(use_seedable_sampler=True)"
        )

    def can_replay(self) -> bool:
        return False

    def details(self, batches: int) -> dict[str, Any]:
        state = self._place.state_dict()
        return {
            "state": state["place"],
            "order": state["order"],
            "ahead": plain(self._ahead.before),
        }

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        base = self.data.base_dataloader
        _loader_start.defer(base)
        # Earlier releases left it out if the script's state had the loader.
        place = at.details.get("state") or base.state_dict()
        if self._has_fixed_order() and not _data_position.is_stored_in_workers(base, place):
            if not change.is_none:
                place = self._moved(place, at.batches)
        elif not change.is_none:
            self.doubt = cannot_follow(change)
        order = at.details.get("order", {"seed": None})
        self._place.load_state_dict({"epoch": at.epoch, "order": order, "place": place})
        if place.get(_FINISHED):
            return iter(())  # The loader would begin the next epoch under this one's number.
        return self._ahead.repeated(at.details.get("ahead", {}) if change.is_none else {})

    def _has_fixed_order(self) -> bool:
        """Whether an epoch's order is the same for any ranks and any batch size."""
        sequential = sys.modules["torch"].utils.data.SequentialSampler
        is_dispatched = hasattr(self.data, "slice_fn")  # The first rank reads for all.
        is_fixed = self._order.has_seed or type(self._order.sampler) is sequential
        return is_fixed and not is_dispatched

    def _moved(self, place: dict[str, Any], batches: int) -> dict[str, Any]:
        """Accelerate wraps other samplers for other ranks, so this begins from a new state."""
        base = self.data.base_dataloader
        base.load_state_dict({})
        _loader_start.defer(base)
        new = base.state_dict()
        return _data_position.moved(base, new, new, batches) | {_FINISHED: place.get(_FINISHED)}
