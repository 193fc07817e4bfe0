"""The ways to read a checkpoint, each in a new process, beside a plain copy and safetensors.

    python benches/reading.py [--rounds 5] [--workload "1 GB"]

An agent holds the step in RAM, and the page cache holds the files. The ways take turns, and each
uses all cores. `safe_open` only maps a file, so its rows include the copy that reads the bytes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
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
#: The part that is timed. It returns the tensors that it has read, unless they are the state's.
Read = Callable[[], object]


def copy_into(state: State, source: State) -> None:
    for name, tensor in state.items():
        tensor.copy_(source[name])


def cached_file(run: Path) -> Path:
    """The writer bypasses the page cache, so this reads the newest shard once."""
    path, buffer = max(run.glob("0*/**/*.safetensors")), bytearray(1 << 20)
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass
    return path


def plain_copy(_: Path, state: State) -> Read:
    source = {name: torch.empty_like(tensor) for name, tensor in state.items()}
    workloads.train_to(source, 1)
    return lambda: copy_into(state, source)


def restore(run: Path, state: State) -> Read:
    ckpt = tierkeep.Checkpointer(run)
    return lambda: ckpt.restore(state)


def restore_after_save(run: Path, state: State) -> Read:
    """The agent is still writing the last step of the dead trainer to disk."""
    ckpt = tierkeep.Checkpointer(run)
    return lambda: ckpt.restore(state)


def restore_from_disk(run: Path, state: State) -> Read:
    cached_file(run)
    ckpt = tierkeep.Checkpointer(run, agent=False, ram_dir=f"{os.environ['TIERKEEP_RAM_DIR']}/none")
    return lambda: ckpt.restore(state, read_only=True)


def load(run: Path, _: State) -> Read:
    return lambda: tierkeep.load(run)


def safe_open_and_copy(run: Path, state: State) -> Read:
    path = cached_file(run)
    return lambda: copy_into(state, load_file(path))


def safe_open_and_clone(run: Path, state: State) -> Read:
    path = cached_file(run)
    return lambda: {name: tensor.clone() for name, tensor in load_file(path).items()}


WAYS = {
    plain_copy: "a plain copy",
    restore: "restore from RAM",
    restore_from_disk: "restore from a hot disk",
    safe_open_and_copy: "`safe_open` and a copy",
    load: "`load` from RAM",
    safe_open_and_clone: "`safe_open` and `clone`",
    restore_after_save: "restore right after a save",
}
RATIOS = [
    (restore, plain_copy),
    (restore_from_disk, safe_open_and_copy),
    (load, safe_open_and_clone),
    (restore_after_save, restore),
]


def save(run: Path, workload: str, tier: str) -> None:
    state = workloads.empty(workload)
    workloads.train_to(state, 1)
    ckpt = tierkeep.Checkpointer(run, keep_last=1)
    found = ckpt.restore(state)
    ckpt.save(found.step + 1 if found else 1, state).wait(tier)


def own_bytes() -> int:
    """The memory of this process, without mapped files and slots."""
    found = re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())
    assert found
    return int(found[1]) << 10


def timed(way: Callable[[Path, State], Read], run: Path, workload: str) -> tuple[float, int]:
    if way is restore_after_save:
        # The trainer is forked before torch starts threads, and saves once this process is ready.
        waiting, ready = os.pipe()
        if (trainer := os.fork()) == 0:
            os.read(waiting, 1)
            save(run, workload, "ram")
            os._exit(0)
    state = workloads.empty(workload)
    workloads.train_to(state, 0)
    if way is restore_after_save:
        os.write(ready, b".")
        os.waitpid(trainer, 0)
    read, before = way(run, state), own_bytes()
    begun = time.perf_counter()
    loaded = read()
    seconds, extra = time.perf_counter() - begun, own_bytes() - before
    if isinstance(loaded, dict):
        state = {name: loaded[name] for name in state}
    assert workloads.is_at(state, 1), "it has read other bits"
    return seconds, extra


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--workload", choices=workloads.GPTS, default="1 GB")
    parser.add_argument("--ways", nargs="+", choices=[way.__name__ for way in WAYS])
    args = parser.parse_args()
    ways = [way for way in WAYS if not args.ways or way.__name__ in args.ways]
    results: dict[object, list[tuple[float, int]]] = {way: [] for way in ways}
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
            for _ in range(args.rounds):
                new_process.apply(save, [run, args.workload, "disk"])
                for way in ways:
                    results[way].append(new_process.apply(timed, [way, run, args.workload]))
    print(f"| {args.workload}, {torch.get_num_threads()} threads | ms | memory added, MiB |")
    print("|---|---|---|")
    medians = {}
    for way in ways:
        ms = [1000 * seconds for seconds, _ in results[way]]
        medians[way], extra = statistics.median(ms), max(extra for _, extra in results[way]) >> 20
        print(f"| {WAYS[way]} | {medians[way]:.0f} ({min(ms):.0f}-{max(ms):.0f}) | {extra} |")
    for ours, other in RATIOS:
        if ours in medians and other in medians:
            print(f"| {WAYS[ours]} / {WAYS[other]} | {medians[ours] / medians[other]:.2f} | |")


if __name__ == "__main__":
    main()
