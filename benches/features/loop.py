"""What `ckpt.loop` adds to a step without a save, and what a resume within an epoch costs."""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
from collections.abc import Iterable
from typing import Any, Literal

from torch.utils.data import DataLoader, Dataset

import tierkeep

STEPS = 10_000
ROUNDS = 5
RESUMED = 100_000


class Rows(Dataset[int]):
    def __init__(self) -> None:
        self.loaded = 0

    def __len__(self) -> int:
        return 16 * RESUMED

    def __getitem__(self, index: int) -> int:
        self.loaded += 1
        return index


def loader_of(rows: Rows) -> DataLoader[int]:
    return DataLoader(rows, 8, shuffle=True, collate_fn=list)


def microseconds(steps: Iterable[Any]) -> float:
    """The median time between two steps."""
    times = [time.perf_counter() for _ in itertools.islice(steps, STEPS + 1)]
    return 1e6 * statistics.median(after - before for before, after in itertools.pairwise(times))


def overhead(every: int | Literal["auto"], data: DataLoader[int] | None) -> None:
    plain = []
    ours = []
    for _ in range(ROUNDS):
        plain.append(microseconds(data or range(STEPS)))
        with tempfile.TemporaryDirectory() as run, tierkeep.Checkpointer(run, every=every) as ckpt:
            ours.append(microseconds(ckpt.loop({}, STEPS, data=data)))
    added = statistics.median(ours) - statistics.median(plain)
    print(f"every={every}, {'a DataLoader' if data else 'no data'}: adds {added:.1f} us to a step")


def resume() -> None:
    with tempfile.TemporaryDirectory() as run, tierkeep.Checkpointer(run, every=RESUMED) as ckpt:
        for total in (RESUMED, RESUMED + 1):
            rows = Rows()
            began = time.perf_counter()
            for _ in ckpt.loop({}, total, data=loader_of(rows)):
                seconds = time.perf_counter() - began
    print(
        f"resume at batch {RESUMED:,}: {seconds:.2f} s, {rows.loaded} rows loaded for a batch of 8"
    )


if __name__ == "__main__":
    for every in (STEPS, "auto"):
        overhead(every, None)
        overhead(every, loader_of(Rows()))
    resume()
