"""`Data`: hands out batches over all epochs, and knows its position.

# Invariants

- It takes no batch from the data before its step begins, so a save has none in hand.
- Each rank counts its own epochs. So ranks with unequal numbers of batches stay in step.
- Moving to a position leaves the generators as the restore has set them.
- A start logs at most one warning about the rows, and only if it reads a batch.
"""

from __future__ import annotations

import dataclasses
import inspect
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from tierkeep._job.loaders import endless, position, sampled, stateful
from tierkeep._job.loaders.of_tensorflow import ByTfIterator
from tierkeep._job.loaders.parts import is_loader, length_of, parts_of, samplers_of
from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import (
    NOT_SKIPPED,
    ByIndex,
    Context,
    Doubt,
    Reader,
    accessors_of,
    cannot_follow,
)
from tierkeep._job.loaders.replayed import ByIterator
from tierkeep._job.loaders.wrapped import ByInnerLoaders
from tierkeep._state import _data_libraries, _tree
from tierkeep._state._rng import differing
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _data_position
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: A resume that reads batches again for longer than this names a faster form of the data.
_SLOW_SECONDS = 10


def reader_of(data: Any, context: Context) -> Reader:
    """Chooses how to resume `data`."""
    is_indexed = hasattr(type(data), "__getitem__") and hasattr(type(data), "__len__")
    if not isinstance(data, Iterable):
        if is_indexed:
            return ByIndex(data, context)
        raise InvalidError(
            f"data is a {type(data).__name__}: must be an iterable of batches, such as a DataLoader"
        )
    if endless.is_generator(data):
        return endless.ByGenerator(data, context, reader_of)
    if _data_libraries.is_tf_dataset(data) and not context.is_inner:
        return ByTfIterator(data, context)
    if _has_own_state(data, context) or sampled.inherits(data, "__iter__"):
        return _reader_without_replay(data, context) or ByIterator(data, context)
    iterates_by_index = type(data).__iter__ in (Sequence.__iter__, list.__iter__, tuple.__iter__)
    if iterates_by_index or isinstance(data, range) or _tree.is_tensor(data):
        return ByIndex(data, context)
    # A subclass of `DataLoader` with an `__iter__` of its own is a wrapper around itself.
    parts = parts_of(data, until=lambda part: _has_own_state(part, context)).values()
    inner = context._replace(is_inner=True, may_be_moved=False)
    readers = [_reader_without_replay(part, inner) for part in parts if is_loader(part)]
    found = [reader for reader in readers if reader is not None]
    if found:
        return ByInnerLoaders(data, found, context)
    if not context.is_inner and accessors_of(data) is None and endless.may_hide_loaders(data):
        return endless.ByFirstEpoch(data, context, reader_of)
    return _reader_without_replay(data, context) or ByIterator(data, context)


def _has_own_state(data: Any, context: Context) -> bool:
    """A wrapper may have `state_dict` only because it passes all attributes on to its loader. That
    state is beyond the batches that the wrapper has read ahead.
    """
    is_passed_on = _tree.is_object(data) and not inspect.getattr_static(data, "state_dict", None)
    return accessors_of(data) is not None and (id(data) in context.in_state or not is_passed_on)


def _reader_without_replay(data: Any, context: Context) -> Reader | None:
    if accessors_of(data) is not None:
        if _data_libraries.is_of_accelerate(data):
            return stateful.ByPreparedState(data, context)
        is_torchdata = _data_position.is_loader(data) and "_iterator" in vars(data)
        kind = stateful.ByLoaderState if is_torchdata else stateful.ByState
        return kind(data, data, context)
    if not sampled.inherits(data):
        return None
    if not sampled.has_stream(data):
        return sampled.BySampler(data, context)
    if id(data.dataset) in context.in_state and not data.num_workers and not context.is_inner:
        return stateful.ByState(data, data.dataset, context)
    return None


class Data:
    """`is_first_rank`: only that rank warns of what all ranks have in common. `name` is for the
    warnings about a loader that a framework iterates over.
    """

    def __init__(self, reader: Reader, *, is_first_rank: bool, name: str | None = None) -> None:
        self.reader = reader
        self._name = name
        self._is_first_rank = is_first_rank
        self._at = Position()
        self._change = Change()
        #: The position as it was saved, before `batches` was converted.
        self._saved = Position()
        self._warning: str | None = None
        #: None until the first batch is asked for.
        self._iterator: Iterator[Any] | None = None
        #: The number of batches in this epoch, as far as the number of rows decides it.
        self._length = reader.length
        self._has_read_all = False
        #: The number of batches in the last epoch that this start has read to its end.
        self.last_length: int | None = None

    @property
    def epoch(self) -> int:
        return self._at.epoch

    @property
    def batches(self) -> int:
        """How many batches of this epoch were handed out."""
        return self._at.batches

    def next(self) -> Any:
        """The next batch; MISSING if a new epoch has none."""
        if self._iterator is None:
            self._iterator = self._first_iterator()
        is_over = self._has_read_all and self._was_resized()
        batch = MISSING if is_over else next(self._iterator, MISSING)
        if batch is MISSING and self._at.batches:
            at = self.reader.new_epoch(self._at.epoch + 1)
            self._iterator = self.reader.begin(at.epoch)
            batch = next(self._iterator, MISSING)
            if batch is not MISSING:
                is_exact_count = self._change.is_none or self._at.epoch != self._saved.epoch
                self.last_length = self._at.batches if is_exact_count else None
                if at.rows != self._at.rows:
                    self._length = length_of(self.reader.data)
                self._at = at
        self._at.batches += batch is not MISSING
        is_last = self._at.batches == self._length
        self._has_read_all = is_last and self.reader.rows() == self._at.rows
        return batch

    def leave(self) -> None:
        """Ends an epoch whose batches are all read, as a plain `for` loop does. PyTorch's sampler
        then draws from its generator, which other data may share.
        """
        if self._at.batches == self._length and is_loader(self.reader.data):
            next(self._first_iterator() if self._iterator is None else self._iterator, None)

    def begin(self) -> None:
        """For a framework, which ends the epochs itself: does what its `iter` would do."""
        self._iterator = self._first_iterator()

    def next_of_epoch(self) -> Any:
        """After `begin`: the next batch, or `StopIteration`."""
        assert self._iterator is not None
        batch = next(self._iterator)
        self._at.batches += 1
        return batch

    def _was_resized(self) -> bool:
        """A script may replace the rows in an epoch's last step. Unlike in a plain `for` loop,
        PyTorch's sampler has not ended then, and would go on to the new number of rows.
        """
        if self.reader.rows() == self._at.rows:
            return False
        samplers = samplers_of(self.reader.data).values()
        return any(type(sampler).__module__.startswith("torch.") for sampler in samplers)

    def position(self) -> Position:
        if self._iterator is None:
            return self._saved if self._saved.batches else self._at
        return self._with_details(self._at, self.reader.details(self._at.batches))

    def position_for_later(self) -> Callable[[], Position]:
        """Returns today's `position` even after another batch has been read."""
        at = dataclasses.replace(self._at)
        details = self.reader.details_for_later(at.batches)
        return lambda: self._with_details(at, details())

    def _with_details(self, at: Position, details: dict[str, Any]) -> Position:
        start = at.start
        if start:  # The restore sets those that nothing has used since.
            start = differing(start, self.reader.generators.states())
        return dataclasses.replace(at, start=start, details=details)

    def move_to(self, saved: Position, change: Change) -> None:
        """The next batch follows `saved`. This sets `has_other_batches` of `change` itself."""
        data = self.reader.data
        if saved.kind == stateful.ByState.kind != self.reader.kind and accessors_of(data):
            self.reader = stateful.ByState(data, data, self.reader.context)  # As it was saved.
        now = self.reader.new_epoch(saved.epoch)
        if saved.batches and self._has_other_rows(saved, now, change):
            self._warning = (
                f"the position in the data was saved for {saved.rows} rows, and the data has "
                f"{now.rows} now: epoch {saved.epoch + 1} begins at its first batch"
            )
            self._at = Position(saved.epoch + 1)
            return
        before, after = position.strides(saved, now)
        is_resized = change.follows_length and position.is_divided_otherwise(saved, now)
        self._change = change._replace(has_other_batches=before != after or is_resized)
        batches = position.batches_done(saved, now, self._change)
        if saved.batches and self.reader.has_own_position():
            batches = max(batches, 1)  # With none, the epoch would begin without the state.
        if saved.batches and saved.kind != now.kind:
            self._at = dataclasses.replace(now, batches=batches)
            self._warn_of_count("was saved with another kind of data")
        else:
            self._saved = saved
            self._at = dataclasses.replace(saved, batches=batches, start=change.taken(saved.start))
            has_own_order = self._at.start != saved.start and now.replicas == 1
            if has_own_order and not saved.is_at_end:
                self._warning = (
                    "this rank did not save the step, and has seeds of its own. If they shuffle "
                    "its data, this epoch repeats some rows and misses others"
                )

    def move_after(self, batches: int, *, is_in_state: bool) -> None:
        """For a checkpoint without a position: so many batches of all epochs were used."""
        length = self.reader.length
        epoch = (batches - 1) // length if length else 0
        self._at = self.reader.new_epoch(epoch)
        self._at.batches = batches - epoch * (length or 0)
        if not is_in_state and not isinstance(self.reader, ByIndex):
            self._warn_of_count("has no position in the data")

    def _has_other_rows(self, saved: Position, now: Position, change: Change) -> bool:
        if saved.rows is None or now.rows is None or saved.rows == now.rows:
            return False
        # The length of a stream with a state may be that of this rank's part.
        return not (change.worlds and type(self.reader) is stateful.ByState)

    def _warn_of_count(self, why: str) -> None:
        if self._is_first_rank:
            self._warning = (
                f"this checkpoint {why}, so the job skips {self._at.batches} batches of epoch "
                f"{self._at.epoch}. If the order is random, this epoch repeats some rows and "
                "misses others"
            )

    def _first_iterator(self) -> Iterator[Any]:
        saved = self._at
        at = self.reader.new_epoch(saved.epoch)
        if saved.batches:
            at.batches = saved.batches
            at.start |= saved.start
            iterator = self._resume(saved)
            if self.reader.doubt is NOT_SKIPPED:
                at.batches = 0
            elif self.reader.batches is not None:
                at.batches = self.reader.batches
        else:
            iterator = self.reader.begin(saved.epoch)
        self._at = at
        doubt = self.reader.doubt if saved.batches else None
        warning = self._warning or self._of_doubt(doubt) or self._of_weakness()
        if warning:
            logger.warning("%s", warning)
        return iterator

    def _resume(self, saved: Position) -> Iterator[Any]:
        self.reader.doubt = self.reader.batches = None
        if self._is_first_rank:
            self.reader.slow_at = time.monotonic() + _SLOW_SECONDS
        with self.reader.generators.kept(self._change.unsaved):
            return self.reader.resume(saved, self._change)

    def _of_doubt(self, doubt: Doubt | None) -> str | None:
        is_common = self._change.worlds or self._change.has_other_batches
        if doubt is None or (is_common and not self._is_first_rank):
            return None
        if doubt is NOT_SKIPPED and self._change.worlds:
            doubt = cannot_follow(self._change)
        if self._saved.is_at_end and not doubt.outlasts_epoch:
            return None
        if doubt.outlasts_epoch:
            rows = "The rows that it had read in the unfinished pass come again"
        else:
            rows = position.affected_rows(self._saved)
        name = self._name or f"epoch {self._at.epoch} of the data"
        return (
            f"{name} cannot continue at the exact row, because {doubt.reason}. {rows}. "
            f"{doubt.advice}"
        )

    def _of_weakness(self) -> str | None:
        if self._name and not self._saved.batches:
            return None  # The loader may be one for validation, within which no job resumes.
        why = self.reader.weakness() if self._is_first_rank else None
        if self._name:
            return why and f"{self._name} has no exact position: {why}"
        name = type(self.reader.data).__name__
        return why and f"loop cannot save the exact position in the data ({name}): {why}"
