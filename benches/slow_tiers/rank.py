"""One rank with a numpy state, which a `Remote` controls: `rank.py MIB`."""

from __future__ import annotations

import os
import signal
import statistics
import sys
import time
import timeit
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from remote import serve

import tierkeep

ARRAYS = 32


class Rank:
    def __init__(self, mib: int) -> None:
        self.state = {f"w{n}": np.ones(mib * 2**20 // 8 // ARRAYS) for n in range(ARRAYS)}
        self.saves: list[tierkeep.Save] = []

    def join_group(self) -> None:
        import torch.distributed

        torch.distributed.init_process_group("gloo")

    def open(self, destination: str, settings: dict[str, Any]) -> float:
        """Returns the seconds until training can begin."""
        self.saves.clear()
        begun = time.perf_counter()
        self.ckpt = tierkeep.Checkpointer(destination, **{"every": 1, **settings})
        self.found = self.ckpt.restore(self.state)
        return time.perf_counter() - begun

    def close(self) -> None:
        counters = self.ckpt.counters()
        assert counters["saves_skipped"] == counters["saves_failed"] == 0, counters
        self.ckpt.close()

    def update(self, step: int) -> None:
        for array in self.state.values():
            array.fill(step)

    def save(self, step: int, level: str | None) -> float:
        """Returns the stall, or the seconds until the step has reached `level`."""
        begun = time.perf_counter()
        self.saves.append(self.ckpt.save(step, self.state))
        if level:
            self.saves[-1].wait(level, 120)
        return time.perf_counter() - begun

    def terminate(self) -> None:
        self.ckpt.stop_requested()  # Installs the handler.
        signal.raise_signal(signal.SIGTERM)

    def step(self, step: int) -> bool:
        """Returns whether the job stops after this step."""
        save = self.ckpt.step(step, self.state)
        assert save is not None
        self.saves.append(save)
        return self.ckpt.stop_requested()

    def wait(self, level: str) -> None:
        self.saves[-1].wait(level, 120)

    def steps_in(self, level: str) -> int:
        return sum(getattr(save.progress(), level) for save in self.saves)

    def wait_for_write(self) -> None:
        """Returns when the disk has a quarter of the last save."""
        while (progress := self.saves[-1].progress()).disk_bytes < progress.bytes / 4:
            assert not progress.done, progress
            time.sleep(0.001)

    def sealed_steps(self, destination: str) -> list[int]:
        with tierkeep.Checkpointer(destination) as reader:
            return [info.step for info in reader.steps() if info.sealed]

    def check_resumed(self, step: int) -> None:
        assert self.found and (self.found.step, self.found.tier) == (step, "ram"), self.found
        assert all((array == step).all() for array in self.state.values())

    def copy(self) -> float:
        """Returns the seconds of a plain copy into the state, with a thread for each core."""
        targets = list(self.state.values())
        sources = [array.copy() for array in targets]
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            times = timeit.repeat(lambda: list(pool.map(np.copyto, targets, sources)), number=1)
        return statistics.median(times)


if __name__ == "__main__":
    serve(Rank(int(sys.argv[1])))
