"""What an average of steps and a branch cost, beside plain exports and a resume.

python benches/features/history.py [--gb 1] [--rounds 3] [--dtype float32] [--dir FOLDER]

The five steps are on disk, and in the page cache. The folder needs room for seven. Each export and
each start is a new process. Extra memory is the average's peak minus that of a plain export.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from export import measure

STEPS, TENSORS = 5, 100


def state_of(args: argparse.Namespace) -> dict[str, Any]:
    import torch

    dtype = getattr(torch, args.dtype)
    count = int(args.gb * 1e9) // (TENSORS * dtype.itemsize)
    return {"model": {f"w{n}": torch.ones(count, dtype=dtype) for n in range(TENSORS)}}


def save(args: argparse.Namespace, run: Path) -> float:
    import tierkeep

    state = state_of(args)
    with tierkeep.Checkpointer(run, keep_last=STEPS) as ckpt:
        for step in range(1, STEPS + 1):
            ckpt.save(step, state).wait("disk")
    return 0


def start(args: argparse.Namespace, run: Path, parent: Path | None) -> float:
    import tierkeep

    state = state_of(args)
    begun = time.perf_counter()
    with tierkeep.Checkpointer(run, resume_from=parent, keep_last=STEPS) as ckpt:
        found = ckpt.restore(state)
        seconds = time.perf_counter() - begun
    assert found is not None
    assert (found.step, found.tier) == (STEPS, "disk")
    return seconds


def in_new_process(work: Callable[..., float], *arguments: Any) -> float:
    """This process stays small, because a child's peak memory starts at that of its parent."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(work, *arguments).result()


def one_round(args: argparse.Namespace, run: Path, branch: Path) -> list[float]:
    plain = [measure(run, f"m.safetensors --step {step + 1}") for step in range(STEPS)]
    seconds, peak, size = measure(run, f"m.safetensors --average-last {STEPS}")
    starts = in_new_process(start, args, branch, run), in_new_process(start, args, run, None)
    return [seconds, sum(one[0] for one in plain), peak - plain[-1][1], size / 2**20, *starts]


def main() -> None:
    """Prints the medians and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gb", type=float, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--dir", type=Path)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=args.dir) as folder,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
    ):
        os.environ.update(TIERKEEP_RAM_DIR=ram, TIERKEEP_AGENT="off")
        in_new_process(save, args, run := Path(folder, "run").absolute())
        rounds = [one_round(args, run, run.with_name(f"branch-{n}")) for n in range(args.rounds)]
    medians = [statistics.median(column) for column in zip(*rounds, strict=True)]
    names = [
        "average of five steps / five plain exports, s",
        "its extra memory / one model, MiB",
        "first start of a branch / a resume of its parent, s",
    ]
    for name, ours, base in zip(names, medians[::2], medians[1::2], strict=True):
        print(f"{name}: {ours:.2f} / {base:.2f} = {ours / base:.2f}")


if __name__ == "__main__":
    main()
