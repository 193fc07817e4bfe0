"""Restores of many small tensors and of large plain values, as ratios of medians.

python benches/plain_values.py [--rounds 7] [--dir FOLDER]

Each restore opens a new Checkpointer and reads from the page cache, as the other tools do.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import tierkeep

BYTES = 500_000_000


def seconds(work: Callable[[], object]) -> float:
    """The duration of one call, without freeing its result."""
    gc.collect()
    start = time.perf_counter()
    _result = work()
    return time.perf_counter() - start


def compare(run: Path, state: Any, others: dict[str, Callable[[], object]], rounds: int) -> None:
    """Prints the time of a restore of `state`, relative to each of `others`."""
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state).wait("disk")
    for path in run.rglob("*.safetensors"):
        path.read_bytes()  # A save bypasses the page cache.

    def restore() -> float:
        with tierkeep.Checkpointer(run) as ckpt:
            return seconds(lambda: ckpt.restore(state))

    rows = [[restore(), *map(seconds, others.values())] for _ in range(rounds)]
    ours, *theirs = map(statistics.median, zip(*rows, strict=True))
    for name, other in zip(others, theirs, strict=True):
        print(f"{run.name}: {ours / other:.2f} x {name} ({ours:.3f} s, {other:.3f} s)")


def times(folder: Path, rounds: int) -> None:
    """Compares with safetensors and with torch."""
    import torch
    from safetensors.torch import load_file, save_file

    tensors = {f"layers.{n}.weight": torch.randn(256) for n in range(20_000)}
    save_file(tensors, folder / "tensors")

    def load_and_copy() -> None:
        for name, saved in load_file(folder / "tensors").items():
            tensors[name].copy_(saved)

    compare(folder / "20,000 tensors", tensors, {"load_file and copy_": load_and_copy}, rounds)
    state, file = {"order": list(range(1_000_000))}, folder / "ints.pt"
    torch.save(state, file)
    loads: dict[str, Callable[[], object]] = {
        "torch.load": lambda: torch.load(file),
        "torch.load(weights_only=False)": lambda: torch.load(file, weights_only=False),
    }
    compare(folder / "a million ints", state, loads, rounds)


def memory(name: str) -> int:
    """A figure of this process, in bytes."""
    return int(Path("/proc/self/status").read_text().split(f"{name}:")[1].split()[0]) * 1024


def peak(run: Path, is_save: bool) -> float:
    """The peak of resident memory beside the value itself, slots included, per byte of it."""
    before = memory("VmRSS")
    state = {"data": b"x" * BYTES if is_save else b""}
    with tierkeep.Checkpointer(run) as ckpt:
        if is_save:
            for step in (1, 2, 3):
                ckpt.save(step, state).wait("disk")
        else:
            ckpt.restore(state)
        return (memory("VmHWM") - before) / len(state["data"]) - 1


def main() -> None:
    """Prints all figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--dir")
    args = parser.parse_args()
    os.environ["TIERKEEP_AGENT"] = "off"
    with tempfile.TemporaryDirectory(dir=args.dir) as folder:
        times(Path(folder), args.rounds)
    rows, spawn = [], multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, max_tasks_per_child=1) as pool:
        for _ in range(min(args.rounds, 3)):
            with tempfile.TemporaryDirectory(dir=args.dir) as folder:
                rows.append(list(pool.map(peak, [Path(folder, "run")] * 2, [True, False])))
    save, restore = map(statistics.median, zip(*rows, strict=True))
    print(f"500 MB of bytes: {save:.2f} x in extra memory for 3 saves, {restore:.2f} x to restore")


if __name__ == "__main__":
    main()
