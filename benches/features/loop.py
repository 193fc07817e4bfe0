"""What `ckpt.loop` adds to a step and to a save, and what a resume within an epoch costs."""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from typing import Any, Literal

import numpy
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


class Wrapper:
    """As thin as one that moves batches to a device."""

    def __init__(self, loader: DataLoader[int]) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        for batch in self.loader:
            yield tuple(batch)


class Shuffled:
    """Its state has its order, which takes 40 MB."""

    def __init__(self) -> None:
        self.order = numpy.random.default_rng(0).permutation(5_000_000)
        self.at = 0

    def __iter__(self) -> Iterator[int]:
        while self.at < len(self.order):
            self.at += 1
            yield self.order[self.at - 1]

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


def microseconds(steps: Iterable[Any]) -> float:
    """The median time between two steps."""
    times = [time.perf_counter() for _ in itertools.islice(steps, STEPS + 1)]
    return 1e6 * statistics.median(after - before for before, after in itertools.pairwise(times))


def overhead(every: int | Literal["auto"], data: Iterable[Any] | None) -> None:
    plain = []
    ours = []
    for _ in range(ROUNDS):
        plain.append(microseconds(data or range(STEPS)))
        with tempfile.TemporaryDirectory() as run, tierkeep.Checkpointer(run, every=every) as ckpt:
            ours.append(microseconds(ckpt.loop({}, STEPS, data=data)))
    added = statistics.median(ours) - statistics.median(plain)
    name = f"a {type(data).__name__}" if data else "no data"
    print(f"every={every}, {name}: adds {added:.1f} us to a step")


def first_step_seconds(run: str, total: int, *, is_wrapped: bool) -> float:
    """Trains until `total`. Returns the time from the start to the last batch."""
    loader = loader_of(Rows())
    with tierkeep.Checkpointer(run, every=10 * RESUMED) as ckpt:
        began = time.perf_counter()
        for _ in ckpt.loop({}, total, data=Wrapper(loader) if is_wrapped else loader):
            seconds = time.perf_counter() - began
    return seconds


def resume() -> None:
    times: dict[bool, list[float]] = {False: [], True: []}
    with tempfile.TemporaryDirectory() as root:
        for total in range(RESUMED, RESUMED + ROUNDS + 1):
            for is_wrapped, seconds in times.items():
                run = f"{root}/{is_wrapped}"
                seconds.append(first_step_seconds(run, total, is_wrapped=is_wrapped))
    bare, wrapped = (statistics.median(seconds[1:]) for seconds in times.values())
    print(
        f"resume at batch {RESUMED:,}: {wrapped:.3f} s with a wrapper / {bare:.3f} s without = "
        f"{wrapped / bare:.2f}"
    )


def save_seconds(*, is_in_state: bool) -> list[float]:
    data = Shuffled()
    state: dict[str, Any] = {"weights": numpy.zeros(8), **({"data": data} if is_in_state else {})}
    times = []
    with tempfile.TemporaryDirectory() as run, tierkeep.Checkpointer(run, every=10**6) as ckpt:
        for step, _ in ckpt.loop(state, 12, data=data):
            state["weights"] += 1
            began = time.perf_counter()
            save = ckpt.save(step, state)
            times.append(time.perf_counter() - began)
            save.wait("disk")
    return times[4:]  # The first saves allocate their memory.


def save() -> None:
    inside: list[float] = []
    beside: list[float] = []
    for _ in range(ROUNDS):
        inside += save_seconds(is_in_state=True)
        beside += save_seconds(is_in_state=False)
    ours, named = statistics.median(beside), statistics.median(inside)
    print(
        f"save with 40 MB of loader state: {1000 * ours:.2f} ms / {1000 * named:.2f} ms with the "
        f"loader in the state = {ours / named:.2f}"
    )


if __name__ == "__main__":
    for every in (STEPS, "auto"):
        overhead(every, None)
        overhead(every, loader_of(Rows()))
    overhead(STEPS, Wrapper(loader_of(Rows())))
    resume()
    save()
