"""Resumes a plain PyTorch `DataLoader` over a map-style data set, and loads no skipped row.

The order of an epoch follows from `set_epoch` and from the generators before it. So a resume puts
those back, lets the loader begin the epoch again, and takes the used indices out of its sampler
before the loader sees any.

# Invariants

- The loader calls its sampler, and draws random numbers, in the same order as without tierkeep.
- Its attributes are replaced only during `iter(loader)`.
- After a resume, each batch goes to the worker that it would have gone to.
"""

from __future__ import annotations

import collections
import itertools
import sys
from collections.abc import Iterator
from typing import Any

from tierkeep._base.settings._versions import require_names
from tierkeep._job.loaders.checksums import checksum, of_first_row
from tierkeep._job.loaders.generators import Generators, States
from tierkeep._job.loaders.parts import Counters, has_only_samplers_of, loader_class, samplers_of
from tierkeep._job.loaders.position import Change, Position, is_divided_otherwise
from tierkeep._job.loaders.readers import (
    NOT_SKIPPED,
    OTHER_ORDER,
    Context,
    Doubt,
    Reader,
    cannot_follow,
    nexts,
    size_or_one,
)
from tierkeep._job.loaders.replayed import AHEAD_MAX
from tierkeep._job.loaders.workers import WorkerNumbers
from tierkeep._state._rng import differing
from tierkeep._state._variables import attributes
from tierkeep._state.torch import _data_position

#: The samplers of these packages always begin at the first row of an epoch.
_LIBRARIES = ("torch", "lightning", "lightning_fabric", "pytorch_lightning")


def inherits(data: Any, *names: str) -> bool:
    """Whether `data` is a `DataLoader` that has PyTorch's own code under these names."""
    return all(
        getattr(type(data), name, None) is getattr(loader_class(), name, 0)
        for name in ("_get_iterator", "_index_sampler", *names)
    )


def replicas(loader: Any) -> int:
    """Among how many ranks a `DistributedSampler` or Accelerate deals out the rows."""
    shard = attributes(loader.batch_sampler)
    is_dealt = "process_index" in shard and not shard.get("split_batches")
    processes = size_or_one(shard.get("num_processes")) if is_dealt else 1
    return processes * (_data_position.replicas(loader) or 1)


def batch_size(loader: Any) -> int:
    return size_or_one(getattr(loader.batch_sampler, "batch_size", None))


def has_stream(loader: Any) -> bool:
    return isinstance(loader.dataset, sys.modules["torch"].utils.data.IterableDataset)


class _Indices:
    """Stands between the loader's iterator and its sampler."""

    def __init__(self, sampler: Any, workers: int, prefetch: int) -> None:
        self._sampler = sampler
        self._workers = max(workers, 1)
        self._iterator: Iterator[Any] = iter(())
        #: While this is set, the loader gets no indices.
        self.is_held = False
        #: How many batches this pass has taken from the sampler, and the checksum of the first.
        self._taken = 0
        self.first: int | None = None
        #: The checksum of the first index, which on rank 0 is the same for any ranks and batches.
        self.row: int | None = None
        #: The newest indices. None after a resume, if the sampler has drawn them anew.
        self.last: Any = None
        #: How many batches each worker has got since it started.
        self.sent = [0] * self._workers
        ahead = workers * prefetch + AHEAD_MAX + 1 if workers else 0
        self._recent: collections.deque[Any] = collections.deque(maxlen=ahead)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> _Indices:
        self._iterator = iter(self._sampler)
        self._taken = 0
        return self

    def __next__(self) -> Any:
        if self.is_held:
            raise StopIteration
        indices = next(self._iterator)
        if self._taken == 0:
            self._note_first(indices)
        self.sent[self._taken % self._workers] += 1
        self._taken += 1
        self._recent.append(indices)
        self.last = indices
        return indices

    def release_after(self, batches: int, ahead: list[Any]) -> None:
        """Drops so many batches, and lets the loader have the rest, which begins with `ahead`."""
        count = batches + len(ahead)
        used = map(next, itertools.repeat(self._iterator, count))
        if count:
            self._note_first(next(used, None))
        collections.deque(itertools.islice(used, max(count - 2, 0)), maxlen=0)
        before = Generators(None).states()
        last = next(used, None)
        self.last = last if Generators(None).states() == before else None
        self._iterator = itertools.chain(ahead, nexts(self._iterator))
        self._taken = batches
        self.is_held = False

    def look_at_first(self) -> None:
        """Sets `first` and `row`, and drops nothing."""
        rest = nexts(self._iterator)
        head = list(itertools.islice(rest, 1))
        if head:
            self._note_first(head[0])
        self._iterator = itertools.chain(head, rest)

    def _note_first(self, indices: Any) -> None:
        self.first = checksum(indices)
        self.row = of_first_row(indices)

    def ahead_of(self, batches: int) -> list[Any] | None:
        """The indices that the loader has got beyond so many batches. None if they are gone."""
        count = self._taken - batches
        if count > len(self._recent):
            return None
        return list(self._recent)[-count:] if count > 0 else []

    def delivered(self, batches: int) -> list[int]:
        """How many batches of each worker the script has got, when it has so many of this pass."""
        counts = list(self.sent)
        for ahead in range(batches, self._taken):
            counts[ahead % self._workers] -= 1
        return counts


class BySampler(Reader):
    kind = "sampler"
    repeats_draws = True

    def __init__(self, data: Any, context: Context) -> None:
        super().__init__(data, context)
        self._is_ordered = getattr(data, "in_order", True) or not data.num_workers
        self._counters = Counters(lambda: samplers_of(data))
        self._indices: _Indices | None = None
        self._numbers: WorkerNumbers | None = None
        #: The generators from which persistent workers got their seeds.
        self._seeds: States = {}
        #: The details that are fixed for an epoch.
        self._details: dict[str, Any] = {}
        #: From `load_after_pass`: the seeds and generators of workers that have yet to start.
        self._unstarted: dict[str, Any] = {}
        #: The generators of persistent workers before this epoch.
        self._earlier_workers: list[States] = []

    def replicas(self) -> int:
        return replicas(self.data)

    def batch_size(self) -> int:
        return batch_size(self.data)

    def weakness(self) -> str | None:
        if self._is_ordered:
            return None
        return "with in_order=False, a resume may repeat or miss a few batches. Leave that out"

    def begin(self, epoch: int) -> Iterator[Any]:
        self._details = {"counters": self._counters.changed()}
        self.set_epoch(epoch)
        if self._unstarted:
            self._start_as_saved()
        if self._indices is None or not self._has_workers():
            iterator: Iterator[Any] = self._start([], is_held=False)
            return iterator
        self._details["seeds"] = self._seeds
        if self._numbers is not None and self.context.is_inner:
            self._earlier_workers = self._numbers.after(self._indices.sent)
        again: Iterator[Any] = loader_class().__iter__(self.data)
        return again

    def details_after_pass(self) -> dict[str, Any]:
        if self._indices is None or not self._has_workers():
            return self._unstarted
        workers = self._numbers.after(self._indices.sent) if self._numbers else []
        return {"seeds": self._seeds, "workers": workers}

    def load_after_pass(self, details: dict[str, Any], change: Change) -> None:
        self._unstarted = details if self.data.persistent_workers and change.is_none else {}

    def _has_workers(self) -> bool:
        """Whether persistent workers wait for another pass."""
        return self.data.persistent_workers and self.data._iterator is not None

    def _start_as_saved(self) -> None:
        saved, self._unstarted = self._unstarted, {}
        counters = self._counters.changed()
        with self.generators.kept():
            self.generators.load(saved["seeds"])
            self._start(saved["workers"], is_held=True)
        self._counters.load(counters)
        assert self._indices is not None
        self._indices.is_held = False

    def details_of_beginning(self) -> dict[str, Any]:
        """The details with which `resume` repeats this epoch from its first batch."""
        return self._details | {"workers": self._earlier_workers}

    def begin_again(self, origin: Position, change: Change) -> Iterator[Any]:
        return self.resume(origin, change)

    def doubt_of_replay(self, at: Position, change: Change) -> Doubt | None:
        assert self._indices is not None
        return self._doubt(at, change, self._indices)

    def details(self, batches: int) -> dict[str, Any]:
        assert self._indices is not None
        details = self._details | {"first": self._indices.first, "row": self._indices.row}
        if self._numbers is not None:
            details["workers"] = self._numbers.after(self._indices.delivered(batches))
        # PyTorch's samplers use the global generator only at the first index. Others may draw
        # between two steps, which a resume cannot repeat.
        if self._is_ordered and not has_only_samplers_of(self.data, "torch"):
            ahead = self._indices.ahead_of(batches)
            # Some samplers have objects as their indices.
            if ahead is not None and self.storable({"ahead": ahead}):
                details |= {"ahead": ahead, "last": checksum(self._indices.last)}
        return details

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        loader = self.data
        is_own = change.is_none
        self._details = {key: at.details[key] for key in ("counters", "seeds") if key in at.details}
        workers = at.details.get("workers", []) if is_own else []
        reuses_workers = "seeds" in at.details
        if reuses_workers:
            self.set_epoch(0 if loader.persistent_workers else at.epoch)  # Workers copy it once.
            with self.generators.kept():
                self.generators.load(at.details["seeds"] if is_own else {})
                iterator = self._start(workers, is_held=True)
        if "counters" in at.details:
            self._counters.load(at.details["counters"])
        self.generators.load(at.start)
        self.set_epoch(at.epoch)
        if reuses_workers:
            iterator._reset(loader, first_iter=True)  # The workers have nothing to abandon.
        else:
            iterator = self._start(workers, is_held=True)

        assert self._indices is not None
        if not loader.num_workers:
            # In a wrapper, other loaders may have drawn since this one began.
            self.generators.load(at.details.get("drawn", {}))
        is_moved = self.context.may_be_moved and self._seems_moved(at, change, self._indices)
        batches = 0 if is_moved else at.batches
        ahead = at.details.get("ahead", []) if is_own and not is_moved else []
        self._indices.release_after(batches, ahead)
        self.doubt = NOT_SKIPPED if is_moved else self._doubt(at, change, self._indices)
        iterator._num_yielded = batches
        if loader.num_workers:
            require_names("torch", iterator, "_worker_queue_idx_cycle", "_try_put_index")
            for _ in range(batches % loader.num_workers):
                next(iterator._worker_queue_idx_cycle)
            for _ in range(loader.prefetch_factor * loader.num_workers):
                iterator._try_put_index()
        rest: Iterator[Any] = iterator
        return rest

    def _seems_moved(self, at: Position, change: Change, indices: _Indices) -> bool:
        """Whether a sampler of the script may have skipped the used rows itself."""
        if has_only_samplers_of(self.data, *_LIBRARIES):
            return False
        if change.worlds or change.is_other_rank:  # No checksum shows it on all ranks.
            return bool(change.worlds)
        indices.look_at_first()
        name, now = ("row", indices.row) if change.has_other_batches else ("first", indices.first)
        return at.details.get(name) not in (None, now)

    def _doubt(self, at: Position, change: Change, indices: _Indices) -> Doubt | None:
        """Compares the indices that a resume has dropped with the saved checksums."""

        def differs(name: str, now: int | None) -> bool:
            return now is not None and at.details.get(name) not in (None, now)

        if not change.is_none:
            has_other_row = not change.is_other_rank and differs("row", indices.row)
            is_moved = change.worlds or change.has_other_batches
            is_divided = is_moved and is_divided_otherwise(at, self.new_epoch(0))
            return cannot_follow(change) if has_other_row or is_divided else None
        if differs("first", indices.first):
            return OTHER_ORDER
        if indices.last is not None and differs("last", checksum(indices.last)):
            return Doubt(
                "the sampler has shuffled within the epoch, and now gives another order",
                "Give the sampler a generator of its own",
            )
        return None

    def _start(self, workers: list[States], *, is_held: bool) -> Any:
        """A new iterator, with new workers."""
        loader = self.data
        members = vars(loader)
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._indices = _Indices(members[name], loader.num_workers, loader.prefetch_factor or 0)
        self._indices.is_held = is_held
        ours: dict[str, Any] = {name: self._indices}
        if loader.num_workers and self._is_ordered:
            self._numbers = WorkerNumbers(loader, workers)
            ours |= {"worker_init_fn": self._numbers.start, "collate_fn": self._numbers.collate}
        before = self.generators.states() if loader.persistent_workers else {}
        theirs = {key: members[key] for key in ours}
        members.update(ours, _iterator=None)
        try:
            iterator = loader_class().__iter__(loader)
        finally:
            members.update(theirs)
        if before:
            self._seeds = differing(before, self.generators.states())
        return iterator
