"""`Data`: hands out batches over all epochs, and knows its position.

# Invariants

- It takes no batch from the data before its step begins, so a save has none in hand.
- Each rank counts its own epochs. So ranks with unequal numbers of batches stay in step.
- Moving to a position leaves the generators as the restore has set them.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from tierkeep._loop import readers, sampled
from tierkeep._loop.parts import differing
from tierkeep._loop.readers import Position, Reader
from tierkeep._state import _tree
from tierkeep._state._types import MISSING
from tierkeep._torch import _data_position
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")


def reader_of(data: Any, in_state: Collection[int]) -> Reader:
    """`in_state` has the ids of the objects in the script's state."""
    is_indexed = hasattr(type(data), "__getitem__") and hasattr(type(data), "__len__")
    if not isinstance(data, Iterable):
        if is_indexed:
            return readers.ByIndex(data)
        raise InvalidError(
            f"data is a {type(data).__name__}: must be an iterable of batches, such as a DataLoader"
        )
    if readers.accessors_of(data) is not None:
        is_torchdata = _data_position.is_loader(data) and "_iterator" in vars(data)
        kind = readers.ByLoaderState if is_torchdata else readers.ByState
        return kind(data, data, is_in_state=id(data) in in_state)
    if sampled.is_plain_loader(data):
        loader: Any = data
        if not sampled.has_stream(loader):
            return sampled.BySampler(loader)
        if id(loader.dataset) in in_state and not loader.num_workers:
            return readers.ByState(loader, loader.dataset, is_in_state=True)
    iterates_by_index = type(data).__iter__ in (Sequence.__iter__, list.__iter__, tuple.__iter__)
    if iterates_by_index or isinstance(data, range) or _tree.is_tensor(data):
        return readers.ByIndex(data)
    return readers.ByIterator(data)


class Data:
    def __init__(self, reader: Reader, *, warns: bool) -> None:
        self.reader = reader
        self._warns = warns
        self._at = Position()
        self._is_own = True
        #: None until the first batch is asked for.
        self._iterator: Iterator[Any] | None = None

    @property
    def epoch(self) -> int:
        return self._at.epoch

    def next(self) -> Any:
        """The next batch; MISSING if a new epoch has none."""
        if self._iterator is None:
            self._iterator = self._first_iterator()
        batch = next(self._iterator, MISSING)
        if batch is MISSING and self._at.batches:
            at = self._new_epoch(self._at.epoch + 1)
            self._iterator = self.reader.begin(at.epoch)
            batch = next(self._iterator, MISSING)
            if batch is not MISSING:
                self._at = at
        self._at.batches += batch is not MISSING
        return batch

    def position(self) -> Position:
        if self._iterator is None:
            return self._at
        start = self._at.start
        if start:  # The restore sets those that nothing has used since.
            start = differing(start, self.reader.generators.states())
        details = self.reader.details(self._at.batches)
        return dataclasses.replace(self._at, start=start, details=details)

    def move_to(self, saved: Position, *, is_own: bool) -> None:
        """The next batch follows `saved`. `is_own`: this rank saved it, among as many ranks."""
        reader = self.reader
        if saved.batches and saved.rows != reader.rows():
            logger.warning(
                "the position in the data was saved for %s rows, and the data has %s now: "
                "epoch %d begins at its first batch",
                *(saved.rows, reader.rows(), saved.epoch + 1),
            )
            self._at = Position(saved.epoch + 1)
        elif saved.batches and saved.kind != reader.kind:
            self._at = dataclasses.replace(self._new_epoch(saved.epoch), batches=saved.batches)
            self._warn_of_count("was saved with another kind of data")
        else:
            before = saved.replicas * saved.batch_size
            now = reader.replicas() * reader.batch_size()
            self._at = dataclasses.replace(saved, batches=saved.batches * before // now)
            self._is_own = is_own and before == now

    def move_after(self, batches: int, *, is_in_state: bool) -> None:
        """For a checkpoint without a position: so many batches of all epochs were used."""
        length = readers.length_of(self.reader.data)
        epoch = (batches - 1) // length if length else 0
        self._at = self._new_epoch(epoch)
        self._at.batches = batches - epoch * (length or 0)
        if not is_in_state and not isinstance(self.reader, readers.ByIndex):
            self._warn_of_count("has no position in the data")

    def _warn_of_count(self, why: str) -> None:
        if self._warns:
            self._warns = False
            logger.warning(
                "this checkpoint %s, so loop skips %d batches of epoch %d. If the order is random, "
                "this epoch repeats some rows and misses others",
                *(why, self._at.batches, self._at.epoch),
            )

    def _new_epoch(self, epoch: int) -> Position:
        reader = self.reader
        start = reader.generators.states() if reader.repeats_draws else {}
        form = (reader.kind, reader.rows(), reader.replicas(), reader.batch_size())
        return Position(epoch, 0, start, {}, *form)

    def _first_iterator(self) -> Iterator[Any]:
        saved = self._at
        at = self._new_epoch(saved.epoch)
        if saved.batches:
            at.batches = saved.batches
            at.start |= saved.start
            with self.reader.generators.kept():
                iterator = self.reader.resume(saved, is_own=self._is_own)
        else:
            iterator = self.reader.begin(saved.epoch)
        self._at = at
        if self._warns and (why := self.reader.weakness()):
            name = type(self.reader.data).__name__
            logger.warning("loop cannot save the exact position in the data (%s): %s", name, why)
        return iterator
