"""`ByIterator`: reads the epoch again, and checks that it gives the same batches.

A checkpoint has checksums of the epoch's first batch and of the last one that was handed out. The
data may augment with the generators that training uses too, which a replay does not advance in the
same way. So the checkpoint also has the generators from before each of the last few batches. With
those, the last batch differs only if the rows do.

An iterator has no batch size to ask for. If it begins with the same rows in a batch of another
size, a resume counts rows. If it begins with other rows, it may be a queue, so nothing is skipped.
"""

from __future__ import annotations

import collections
import copy
import functools
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base import _status
from tierkeep._job.loaders import checksums
from tierkeep._job.loaders.generators import States
from tierkeep._job.loaders.parts import Counters, is_loader, parts_of, set_epoch
from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import (
    NOT_SKIPPED,
    OTHER_ORDER,
    Context,
    Doubt,
    Reader,
    accessors_of,
    cannot_follow,
    nexts,
)
from tierkeep._state import _data_libraries
from tierkeep._state._rng import differing, plain
from tierkeep._state._variables import attributes

logger = logging.getLogger("tierkeep")

#: So many batches may pass between reading a row and handing it out.
AHEAD_MAX = 2
#: The details about an epoch's first batch: checksums of it and of its first row, and its rows.
FIRST_BATCH = ("first", "row", "size")

_NOT_REWOUND = Doubt(
    "it is an iterator that does not begin as it did before the restart. So it starts over, unless "
    "its source keeps the position, as a queue does",
    "Seed the generators that it uses, or pass an object with state_dict and load_state_dict",
)


def other_last_batch(at: Position) -> Doubt:
    return Doubt(
        f"its batch {at.batches} is not the one that the job had read before the restart",
        "Give the data a seeded generator of its own, which training does not use",
    )


def _counting_parts(data: Any) -> dict[str, Any]:
    """The objects that may count the epochs, apart from the samplers of loaders."""
    parts = parts_of(data, until=is_loader).items()
    around_loaders = {path: part for path, part in parts if not is_loader(part)}
    return around_loaders | _data_libraries.stages(data)


def _rows_before(at: Position) -> int:
    """Earlier releases have not counted them."""
    return int(at.details.get("rows") or at.batches * at.details["size"])


class ByIterator(Reader):
    """Any iterable. If its iterator has a state, a resume loads that instead."""

    kind = "iterator"
    repeats_draws = True
    #: The advice for a slow resume.
    fast_form = "give the data the methods state_dict and load_state_dict"

    def __init__(self, data: Any, context: Context) -> None:
        super().__init__(data, context)
        self._counters = Counters(lambda: _counting_parts(data))
        self._stateful: Any = None
        #: The details that are fixed for an epoch.
        self._details: dict[str, Any] = {}
        #: The batches of this epoch so far, and a sample of the newest.
        self._count = 0
        self._last = checksums.Sample(None)
        #: Whether the data can be read only once. If so, the rows of those batches are counted.
        self._is_once = isinstance(data, Iterator) and self.length is None
        self._rows = 0
        self._watch = self.generators.watcher()
        self._recent: collections.deque[Any] = collections.deque(maxlen=AHEAD_MAX + 1)

    def begin(self, epoch: int) -> Iterator[Any]:
        return self._begin(epoch, is_deep=True)

    def details(self, batches: int) -> dict[str, Any]:
        if self._stateful is not None:
            return {"state": accessors_of(self._stateful).state_dict()}
        now = self.generators.states()
        recent = [differing(plain(states), now) for states in self._recent]
        details = self._details | {"last": self._last.checksum(), "recent": recent}
        return details | {"rows": self._rows} if self._rows else details

    def details_for_later(self, batches: int) -> Callable[[], dict[str, Any]]:
        if self._stateful is not None:
            return super().details_for_later(batches)
        return functools.partial(self._frozen().details, batches)

    def _frozen(self) -> ByIterator:
        """A copy that does not notice later batches."""
        frozen = copy.copy(self)
        self._recent = self._recent.copy()
        return frozen

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        recent = self._recent_states(at, change)
        iterator = self._begin_again(at)
        if self._stateful is not None and "state" in at.details:
            self.doubt = None if change.is_none else cannot_follow(change)
            accessors_of(iterator).load_state_dict(at.details["state"])
            return iterator
        first = self._advance(iterator, min(at.batches, 1), recent, at.batches - 1)
        if self._is_once and self._is_resized(at, change):
            return self._after_rows(at, first, iterator)
        if self._is_once and change.is_none and self._differs(at, "first"):
            return self._from_start(first, iterator)
        if self.context.may_be_moved and self._begins_otherwise(at, change):
            self.doubt = NOT_SKIPPED
            return itertools.chain(first, iterator)
        logger.info("reading %d batches again, to reach the position in the data", at.batches)
        self._advance(iterator, at.batches - 1, recent)
        self.doubt = self._doubt(at, change)
        return iterator

    def _is_resized(self, at: Position, change: Change) -> bool:
        """After the first batch: whether the same rows now come in batches of another size."""
        if change.worlds or not self._details.get("size") or not self._differs(at, "size"):
            return False
        if change.is_other_rank:  # It has other rows anyway, and perhaps batches of any size.
            return bool(_rows_before(at) == at.batches * at.details["size"])
        return self._has_same_rows(at)

    def _has_same_rows(self, at: Position) -> bool:
        """Whether the first batch begins as it did, although it has another size."""
        pairs = zip(at.details.get("leading", ()), self._details.get("leading", ()), strict=False)
        is_same = not self._differs(at, "row") and all(saved == now for saved, now in pairs)
        return is_same and self._differs(at, "size")

    def _after_rows(self, at: Position, last: list[Any], iterator: Iterator[Any]) -> Iterator[Any]:
        """Begins with the batch that has the first unused row. `last` is the batch just read."""
        rows = _rows_before(at)
        logger.info("reading %d rows again, to reach the position in the data", rows)
        while last and self._rows < rows:
            last = list(itertools.islice(iterator, 1))
            self._report_if_slow()
        unused = last if self._rows > rows else []
        self.batches = self._count - len(unused)
        return itertools.chain(unused, iterator)

    def _from_start(self, first: list[Any], iterator: Iterator[Any]) -> Iterator[Any]:
        """Skips nothing. Later checkpoints count from this first batch."""
        self.doubt = _NOT_REWOUND
        self.batches = 0
        return itertools.chain(first, iterator)

    def _begin(self, epoch: int, *, is_deep: bool) -> Iterator[Any]:
        self._details = {"counters": self._counters.of_epochs(epoch)}
        self._count = self._rows = 0
        self._recent.clear()
        if not self.context.is_inner:
            set_epoch(self.data, epoch, is_deep=is_deep)
        iterator = self._iter(epoch)
        if accessors_of(iterator) is not None:
            self._stateful = iterator
            return iterator
        self._watch = self.generators.watcher()
        return map(self._next, itertools.repeat(iterator))

    def _iter(self, epoch: int) -> Iterator[Any]:
        iterator: Iterator[Any] = iter(self.data)
        return iterator

    def _next(self, iterator: Iterator[Any]) -> Any:
        before = self._watch()
        batch = next(iterator)
        self._recent.append(before)
        if "first" not in self._details:
            self._note_first(batch)
        self._count += 1
        if self._is_once:
            self._rows += checksums.rows_in(batch) or 1
        self._last = checksums.Sample(batch)
        return batch

    def _note_first(self, batch: Any) -> None:
        self._details["first"] = checksums.checksum([batch])
        self._details["others"] = checksums.of_other_tensors(batch)
        self._details["row"] = checksums.of_first_row(batch)
        self._details["size"] = checksums.rows_in(batch)
        if self._is_once:
            self._details["leading"] = checksums.of_leading_rows(batch)

    def _recent_states(self, at: Position, change: Change) -> list[States]:
        """Call it while the generators are as the restore has set them."""
        if change.is_other_rank or change.has_other_batches:
            return []
        now = self.generators.states()
        return [now | states for states in at.details.get("recent", ())]

    def _begin_again(self, at: Position) -> Iterator[Any]:
        self.generators.load(at.start)
        self._counters.set(at.details.get("counters", {}))
        if not at.details.get("counters"):
            _data_libraries.advance_persistent_stages(self.data, at.epoch)
        # The releases that saved no counters gave the epoch to fewer loaders.
        is_current = "counters" in at.details or not at.details
        iterator = self._begin(at.epoch, is_deep=is_current)
        self.generators.load(at.details.get("drawn", {}))
        return iterator

    def _begins_otherwise(self, at: Position, change: Change) -> bool:
        """After the first batch. Each of several ranks must give the same answer."""
        if change.worlds or change.is_other_rank:
            return bool(change.worlds)
        return self._differs(at, "row" if change.has_other_batches else "first")

    def _advance(
        self, iterator: Iterator[Any], count: int, recent: list[States], left: int = 0
    ) -> list[Any]:
        """Reads `count` batches, after which `left` remain to the position. Returns the last."""
        batches = nexts(iterator)
        last: list[Any] = []
        for distance in range(left + count, left, -1):
            if distance <= len(recent):
                self.generators.load(recent[-distance])
            last = list(itertools.islice(batches, 1))
            if not last:
                break
            self._report_if_slow()
        return last

    def _report_if_slow(self) -> None:
        if time.monotonic() >= self.slow_at:
            self.slow_at = math.inf
            name = type(self.data).__name__
            _status.report(
                f"this resume is slow, because it reads the earlier batches of the data ({name}) "
                f"again. To skip them, {self.fast_form}"
            )

    def _differs(self, at: Position, name: str) -> bool:
        now = self._last.checksum() if name == "last" else self._details.get(name)
        return self._stateful is None and at.details.get(name) not in (None, now)

    def _doubt(self, at: Position, change: Change) -> Doubt | None:
        """The verdict after a replay."""
        if change.is_other_rank and not change.worlds:
            return None  # It has no batch of its own to compare with.
        if change.has_other_batches:
            workers = attributes(self.data).get("num_workers")
            is_one_stream = is_loader(self.data) and workers in (0, 1) and not change.worlds
            is_same = is_one_stream and (not at.batches or not self._differs(at, "row"))
            return None if is_same else cannot_follow(change)
        has_other_first = self._differs(at, "first") or self._differs(at, "others")
        if not has_other_first and not self._differs(at, "last"):
            return None
        if change.worlds:
            return cannot_follow(change)
        if self._differs(at, "size") and not self._differs(at, "row"):
            return cannot_follow(Change(has_other_batches=True))
        return OTHER_ORDER if has_other_first else other_last_batch(at)
