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
import contextlib
import itertools
import logging
import sys
from collections.abc import Iterator
from typing import Any

from tierkeep._loop.parts import Generators, States, differing, parts_of, set_epoch
from tierkeep._loop.readers import Position, Reader, warn_of_other_order
from tierkeep._loop.values import checksum, decode, encode
from tierkeep._loop.workers import WorkerNumbers
from tierkeep._settings._versions import module_if_has, require_names
from tierkeep._state._variables import attributes
from tierkeep._torch import _data_position

logger = logging.getLogger("tierkeep")


def is_plain_loader(data: Any) -> bool:
    """Whether `data` iterates with the code of PyTorch's `DataLoader`."""
    module = module_if_has("torch.utils.data", "DataLoader")
    if module is None:
        return False
    names = ("__iter__", "_get_iterator", "_index_sampler")
    return all(getattr(type(data), n, None) is getattr(module.DataLoader, n, 0) for n in names)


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
        #: The newest indices. None after a resume, if the sampler has drawn them anew.
        self.last: Any = None
        #: How many batches each worker has got since it started.
        self._sent = [0] * self._workers
        self._recent: collections.deque[Any] = collections.deque(maxlen=workers * prefetch)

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
            self.first = checksum(indices)
        self._sent[self._taken % self._workers] += 1
        self._taken += 1
        self._recent.append(indices)
        self.last = indices
        return indices

    def release_after(self, batches: int, ahead: list[Any]) -> None:
        """Drops so many batches, and lets the loader have the rest, which begins with `ahead`."""
        count = batches + len(ahead)
        used = map(next, itertools.repeat(self._iterator, count))
        self.first = checksum(next(used, None))
        collections.deque(itertools.islice(used, max(count - 2, 0)), maxlen=0)
        before = Generators(None).states()
        last = next(used, None)
        self.last = last if Generators(None).states() == before else None
        self._iterator = itertools.chain(ahead, map(next, itertools.repeat(self._iterator)))
        self._taken = batches
        self.is_held = False

    def ahead_of(self, batches: int) -> list[Any]:
        """The indices that the workers have got beyond so many batches."""
        count = self._taken - batches
        return list(self._recent)[-count:] if 0 < count <= len(self._recent) else []

    def delivered(self, batches: int) -> list[int]:
        """How many batches of each worker the script has got, when it has so many of this pass."""
        counts = list(self._sent)
        for ahead in range(batches, self._taken):
            counts[ahead % self._workers] -= 1
        return counts


class BySampler(Reader):
    kind = "sampler"
    repeats_draws = True

    def __init__(self, data: Any) -> None:
        super().__init__(data)
        self._is_ordered = getattr(data, "in_order", True) or not data.num_workers
        self._first_counters = self._counters()
        self._indices: _Indices | None = None
        self._numbers: WorkerNumbers | None = None
        #: The generators from which persistent workers got their seeds.
        self._seeds: States = {}
        #: The details that are fixed for an epoch.
        self._details: dict[str, Any] = {}

    def replicas(self) -> int:
        return _data_position.replicas(self.data) or 1

    def batch_size(self) -> int:
        size = getattr(self.data.batch_sampler, "batch_size", None)
        return size if isinstance(size, int) and size > 0 else 1

    def weakness(self) -> str | None:
        if self._is_ordered:
            return None
        return "with in_order=False, a resume may repeat or miss a few batches. Leave that out"

    def begin(self, epoch: int) -> Iterator[Any]:
        self._details = {"counters": differing(self._counters(), self._first_counters)}
        set_epoch(self.data, epoch)
        if self._indices is not None and self.data.persistent_workers:
            self._details["seeds"] = self._seeds
            iterator = iter(self.data)
        else:
            iterator = self._start([], is_held=False)
        return self._noting_first(iterator)

    def details(self, batches: int) -> dict[str, Any]:
        assert self._indices is not None
        details = dict(self._details)
        if self._numbers is not None:
            details["workers"] = self._numbers.after(self._indices.delivered(batches))
        if self._is_ordered and not self._has_fixed_order():
            with contextlib.suppress(TypeError):  # Its indices are objects.
                details["ahead"] = encode(self._indices.ahead_of(batches))
                details["last"] = checksum(self._indices.last)
        return details

    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        loader = self.data
        self._details = {key: at.details[key] for key in ("counters", "seeds") if key in at.details}
        workers = at.details.get("workers", []) if is_own else []
        reuses_workers = "seeds" in at.details
        if reuses_workers:
            set_epoch(loader, 0 if loader.persistent_workers else at.epoch)  # Workers copy it once.
            with self.generators.kept():
                self.generators.load(at.details["seeds"] if is_own else {})
                iterator = self._start(workers, is_held=True)
        if "counters" in at.details:
            self._load_counters(at.details["counters"])
        self.generators.load(at.start)
        set_epoch(loader, at.epoch)
        if reuses_workers:
            iterator._reset(loader, first_iter=True)  # The workers have nothing to abandon.
        else:
            iterator = self._start(workers, is_held=True)

        assert self._indices is not None
        ahead = decode(at.details["ahead"]) if is_own and "ahead" in at.details else []
        self._indices.release_after(at.batches, ahead)
        last = self._indices.last
        has_diverged = last is not None and at.details.get("last") not in (None, checksum(last))
        if is_own and at.details.get("first") not in (None, self._indices.first):
            warn_of_other_order(at)
        elif is_own and has_diverged:
            logger.warning(
                "the sampler has shuffled within epoch %d, and now gives another order: the epoch "
                "may repeat some rows and miss others. Give the sampler a generator of its own",
                at.epoch,
            )
        self._details["first"] = self._indices.first
        iterator._num_yielded = at.batches
        if loader.num_workers:
            require_names("torch", iterator, "_worker_queue_idx_cycle", "_try_put_index")
            for _ in range(at.batches % loader.num_workers):
                next(iterator._worker_queue_idx_cycle)
            for _ in range(loader.prefetch_factor * loader.num_workers):
                iterator._try_put_index()
        rest: Iterator[Any] = iterator
        return rest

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
            iterator = iter(loader)
        finally:
            members.update(theirs)
        if before:
            self._seeds = differing(before, self.generators.states())
        return iterator

    def _noting_first(self, iterator: Iterator[Any]) -> Iterator[Any]:
        first = list(itertools.islice(iterator, 1))
        assert self._indices is not None
        self._details["first"] = self._indices.first
        return itertools.chain(iter(first), iterator)

    def _has_fixed_order(self) -> bool:
        """PyTorch's samplers use the global generator only at the first index. Others may draw
        between two steps, which a resume cannot repeat.
        """
        samplers = [part for path, part in parts_of(self.data).items() if path.endswith("sampler")]
        return all(type(sampler).__module__.startswith("torch.") for sampler in samplers)

    def _counters(self) -> dict[str, int]:
        """The integers of the samplers. One without `set_epoch` may count the epochs itself."""
        found = {}
        for path, part in parts_of(self.data).items():
            for name, value in attributes(part).items():
                if path.endswith("sampler") and type(value) is int:
                    found[f"{path}.{name}"] = value
        return found

    def _load_counters(self, counters: dict[str, int]) -> None:
        parts = parts_of(self.data)
        for key, value in (self._first_counters | counters).items():
            path, _, name = key.rpartition(".")
            attributes(parts.get(path))[name] = value
