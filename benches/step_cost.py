"""The cost of a `step` that does not save.

    python benches/step_cost.py

Run it with an earlier release too: that prints only the first line, which is the baseline.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from typing import Any

import tierkeep


def microseconds(every: Any, steps: int, world_size: int) -> float:
    """The mean time on rank 0, which records every step. It includes the plans of "auto"."""
    state, total, count = {"step": 0}, 0.0, 0
    with tempfile.TemporaryDirectory() as disk, tempfile.TemporaryDirectory(dir="/dev/shm") as ram:
        job: dict[str, Any] = {"every": every, "world_size": world_size, "attempt_id": "a" * 32}
        ranks = [
            tierkeep.Checkpointer(f"{disk}/run", ram_dir=ram, rank=rank, **job)
            for rank in range(world_size)
        ]
        for ckpt in ranks:
            ckpt.restore(state)
        for step in range(1, steps + 1):
            begun = time.perf_counter()
            if ranks[0].step(step, state) is None:
                total, count = total + time.perf_counter() - begun, count + 1
            for ckpt in ranks[1:]:
                ckpt.step(step, state)
        for ckpt in ranks:
            ckpt.save(steps + 1, state)
        for ckpt in ranks:
            ckpt.close()
    return 1e6 * total / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=500_000)
    steps = parser.parse_args().steps
    for every, world_size in ((10**9, 1), ("auto", 1), ("auto", 2)):
        try:
            cost = microseconds(every, steps, world_size)
        except tierkeep.InvalidError as error:
            raise SystemExit(f"this release refuses it: {error}") from None
        print(f"every={every!r}, world_size={world_size}: {cost:.2f} microseconds a step")


if __name__ == "__main__":
    main()
