"""The columns of the table: how a job is interrupted, and what changes at its restart."""

from __future__ import annotations

from dataclasses import dataclass

ROWS = 192
BATCH_SIZE = 8
#: The steps in an epoch, with one rank.
EPOCH = ROWS // BATCH_SIZE


@dataclass(frozen=True)
class Start:
    """One start of a job."""

    #: It is interrupted after this step. The last start is not.
    stop: int | None = None
    ranks: int = 1
    batch_size: int = BATCH_SIZE


@dataclass(frozen=True)
class Scenario:
    name: str
    title: str
    starts: tuple[Start, ...]
    #: How many epochs are checked. At least one full epoch follows the last resume.
    epochs: int = 2
    workers: int = 0

    @property
    def is_distributed(self) -> bool:
        return any(start.ranks > 1 for start in self.starts)

    @property
    def changes_batches(self) -> bool:
        return len({(start.ranks, start.batch_size) for start in self.starts}) > 1


def _stops(*steps: int) -> tuple[Start, ...]:
    return (*map(Start, steps), Start())


# After an odd number of steps, one worker is ahead of the other, and the rows that were read are
# not a whole number of steps of twice the size.
SCENARIOS = [
    Scenario("workers", "Workers", _stops(EPOCH + 11), epochs=3, workers=2),
    Scenario("twice", "Two resumes", _stops(EPOCH + 5, EPOCH + 14), epochs=3),
    Scenario("twice-workers", "Two resumes, workers", _stops(5, 14), workers=2),
    Scenario("end", "Epoch's end", _stops(EPOCH), epochs=3),
    Scenario("end-workers", "Epoch's end, workers", _stops(EPOCH), epochs=3, workers=2),
    Scenario("more-ranks", "1 to 2 ranks", (Start(11), Start(ranks=2))),
    Scenario("fewer-ranks", "2 ranks to 1", (Start(5, ranks=2), Start())),
    Scenario("half", "Half the batch size", (Start(11), Start(batch_size=BATCH_SIZE // 2))),
    Scenario("double", "Double the batch size", (Start(11), Start(batch_size=BATCH_SIZE * 2))),
]
