"""`Epochs`: the steps of `loop(..., epochs=N)`, which are the same on all ranks.

# Invariants

- An epoch has as many batches as the longest rank's data. A rank with fewer begins its data again
  early, so no row is left out, and all ranks end together.
- No step has batches of two epochs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple


class Report(NamedTuple):
    """Where one rank's data is after the restore."""

    length: int
    epoch: int
    batches: int


@dataclass
class Epochs:
    """The job's epoch, how many batches of it were handed out, and how many it has."""

    epoch: int
    batches: int
    length: int

    @property
    def is_at_end(self) -> bool:
        return self.batches >= self.length

    def steps_until(self, epochs: int, accumulate: int) -> int:
        """How many steps remain until so many epochs are complete."""
        if self.epoch >= epochs:
            return 0
        later = epochs - self.epoch - 1
        rest = max(self.length - self.batches, 0)
        return steps_for(rest, accumulate) + later * steps_for(self.length, accumulate)

    def begin_step(self, accumulate: int) -> int:
        """Returns the number of batches in the next step."""
        if self.is_at_end:
            self.epoch += 1
            self.batches = 0
        count = min(accumulate, self.length - self.batches)
        self.batches += count
        return count


class EpochBatches:
    """The batches that remain of one epoch, for a function that expects a loader."""

    def __init__(self, rest: Iterator[Any], start: int, length: int) -> None:
        self._rest, self._length = rest, length
        #: The index of the first batch in its epoch.
        self.start = start

    def __iter__(self) -> Iterator[Any]:
        return self._rest

    def __len__(self) -> int:
        return self._length


def steps_for(batches: int, accumulate: int) -> int:
    return -(-batches // accumulate)


def agreed(reports: list[Report], saved: Epochs | None) -> Epochs:
    """`saved` is given if the data continues where it was. Otherwise the rank that is furthest
    behind shows how far the job is.
    """
    length = max(report.length for report in reports)
    if saved is not None and saved.length == length:
        return saved
    slowest = min(reports, key=lambda report: report.epoch + report.batches / report.length)
    return Epochs(slowest.epoch, min(slowest.batches * length // slowest.length, length), length)
