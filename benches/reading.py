"""The three ways to read a checkpoint of 1 GB, each in a new process, beside safetensors.

    python benches/reading.py [--rounds 5]

An agent holds the step in RAM, and the page cache holds the files. The ways take turns.
`safe_open` only maps a file, so its row includes the copy that reads the bytes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from compare import workloads
from restart import started
from safetensors.torch import load_file

import tierkeep

State = workloads.State


def restore(run: Path, state: State) -> State:
    tierkeep.Checkpointer(run).restore(state)
    return state


def read_only(run: Path, state: State) -> State:
    tierkeep.Checkpointer(run).restore(state, read_only=True)
    return state


def load(run: Path, _: State) -> State:
    loaded: State = tierkeep.load(run)
    return loaded


def load_from_disk(run: Path, _: State) -> State:
    loaded: State = tierkeep.load(run, ram_dir=run.with_name("no-ram"))
    return loaded


def safe_open(run: Path, state: State) -> State:
    mapped = load_file(next(run.rglob("*.safetensors")))
    return {name: mapped[name].clone() for name in state}


WAYS = {
    "restore, from RAM": restore,
    "restore(read_only=True), from RAM": read_only,
    "load, from RAM, into new memory": load,
    "load, from a hot disk, into new memory": load_from_disk,
    "safe_open and clone, from a hot disk": safe_open,
}


def save(run: Path) -> None:
    state = workloads.empty("1 GB")
    workloads.train_to(state, 1)
    ckpt = tierkeep.Checkpointer(run)
    ckpt.save(1, state).wait("disk")
    next(run.rglob("*.safetensors")).read_bytes()  # The writer bypasses the page cache.


def timed(way: Callable[[Path, State], State], run: Path) -> float:
    state = workloads.empty("1 GB")
    workloads.train_to(state, 0)
    begun = time.perf_counter()
    read = way(run, state)
    seconds = time.perf_counter() - begun
    assert workloads.is_at(read, 1), "it has read other bits"
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    took: dict[str, list[float]] = {name: [] for name in WAYS}
    with (
        tempfile.TemporaryDirectory(dir=os.environ.get("TIERKEEP_BENCH_DIR")) as disk,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
    ):
        run, socket = Path(disk, "run"), f"{ram}/agent.sock"
        os.environ.update(TIERKEEP_LOG="warn", TIERKEEP_AGENT=socket, TIERKEEP_RAM_DIR=ram)
        command = os.path.join(os.path.dirname(sys.executable), "tierkeep")
        with (
            started(command, "agent", "--ram-dir", ram, "--socket", socket),
            multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as new_process,
        ):
            while not os.path.exists(socket):
                time.sleep(0.05)
            new_process.apply(save, [run])
            for _ in range(rounds):
                for name, way in WAYS.items():
                    took[name].append(new_process.apply(timed, [way, run]))
    print(f"| 1 GB, {torch.get_num_threads()} threads | seconds |\n|---|---|")
    for name, seconds in took.items():
        spread = f"({min(seconds):.2f}-{max(seconds):.2f})"
        print(f"| {name} | {statistics.median(seconds):.2f} {spread} |")


if __name__ == "__main__":
    main()
