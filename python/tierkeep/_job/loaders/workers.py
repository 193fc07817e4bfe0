"""Saves the random numbers of a loader's workers, which augment the rows.

A worker runs some batches ahead of the training. After each batch it writes its generators into a
ring in shared memory. A save reads the entry of the last batch that the script has got.

# Invariants

- The ring is longer than a worker can be ahead, so no entry is written while a save needs it.
- A step without a save costs the training process nothing.
"""

from __future__ import annotations

import marshal
import multiprocessing
import struct
import sys
import types
from typing import Any

from tierkeep._job.loaders.generators import Generators, States
from tierkeep._job.loaders.replayed import AHEAD_MAX
from tierkeep._state import _data_libraries
from tierkeep._state._rng import differing

#: An entry begins with the number of batches so far, and with its length.
_HEAD = struct.Struct("QQ")
#: Room for the generators that `worker_init_fn` creates.
_SPARE_BYTES = 1 << 15


class WorkerNumbers:
    """Each worker has a copy, and calls `start` and `collate` in place of the loader's own."""

    def __init__(self, loader: Any, saved: list[States]) -> None:
        count = loader.num_workers
        self._init_fn = loader.worker_init_fn
        self._collate_fn = loader.collate_fn
        self._saved = saved if len(saved) == count else [{}] * count
        self._entries = loader.prefetch_factor + 2 + AHEAD_MAX + 1
        states = self._generators_of(loader.dataset).states()
        self._entry_bytes = len(marshal.dumps(states)) + _SPARE_BYTES
        self._ring = multiprocessing.RawArray("B", count * self._entries * self._entry_bytes)
        self._worker = 0
        self._batches = 0
        self._generators = Generators(None)
        self._seeded: States = {}

    def start(self, worker: int) -> None:
        if self._init_fn is not None:
            self._init_fn(worker)
        self._worker = worker
        _data_libraries.create_generator(self._collate_fn)
        dataset = sys.modules["torch"].utils.data.get_worker_info().dataset
        self._generators = self._generators_of(dataset)
        self._seeded = self._generators.states()
        self._generators.load(self._saved[worker])

    def _generators_of(self, dataset: Any) -> Generators:
        return Generators(types.SimpleNamespace(dataset=dataset, collate_fn=self._collate_fn))

    def collate(self, rows: Any) -> Any:
        batch = self._collate_fn(rows)
        self._batches += 1
        data = marshal.dumps(differing(self._generators.states(), self._seeded))
        entry = _HEAD.pack(self._batches, len(data)) + data
        if len(entry) <= self._entry_bytes:
            self._entry(self._worker, self._batches)[: len(entry)] = entry
        return batch

    def after(self, batches: list[int]) -> list[States]:
        """The generators that each worker has used, after so many of its batches."""
        states = list(self._saved)
        for worker, count in enumerate(batches):
            entry = self._entry(worker, count)
            written, length = _HEAD.unpack_from(entry)
            if written == count > 0:
                states[worker] = marshal.loads(entry[_HEAD.size :][:length])
        return states

    def _entry(self, worker: int, batches: int) -> memoryview:
        first = (worker * self._entries + batches % self._entries) * self._entry_bytes
        return memoryview(self._ring).cast("B")[first : first + self._entry_bytes]
