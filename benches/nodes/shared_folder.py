"""What one checkpoint costs a shared folder: CPU time, or metadata operations.

    python benches/nodes/shared_folder.py [--count] [--nodes 32] [--ranks 8]

Each rank is a process with a state of 32 bytes, so all that is measured is overhead. The ranks of a
node share a RAM directory, and the folder is on this machine. `--count` counts the calls that name
a path in the folder, including those of retention. A library in front of libc logs them, because
strace would slow the ranks down, and they would look for news more often.
"""

from __future__ import annotations

import argparse
import collections
import json
import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import tierkeep

#: Looking up this path marks the beginning and the end of the measured saves in the trace.
MARK = "/shared/tierkeep-benchmark-mark"
KINDS = {"shards": r"rank-\d|/record\.", "decisions": "_decisions", "step folders": r"/\d{20}"}

LOGGER = r"""
void *dlsym(void *, const char *);
char *strstr(const char *, const char *);
int dprintf(int, const char *, ...);
#define LOG(name, path) long name(long a, long b, long c, long d, long e) { \
    if (path && strstr((char *)path, "/shared/")) dprintf(TRACE, #name " %s\n", (char *)path); \
    return ((long (*)(long, long, long, long, long))dlsym((void *)-1, #name))(a, b, c, d, e); }
LOG(open, a) LOG(open64, a) LOG(openat64, b) LOG(opendir, a) LOG(mkdir, a) LOG(rmdir, a)
LOG(stat64, a) LOG(lstat64, a) LOG(statx, b) LOG(realpath, a) LOG(readlink, a) LOG(symlink, b)
LOG(rename, a) LOG(linkat, b) LOG(unlink, a) LOG(unlinkat, b)
"""


def train(rank: int, options: argparse.Namespace, barrier: Any, spent: Any) -> None:
    state = {"w": np.zeros(4)}
    with tierkeep.Checkpointer(
        f"{options.root}/shared/gpt",
        rank=rank,
        world_size=barrier.parties,
        attempt_id="ab" * 16,
        ram_dir=f"{options.root}/node-{rank // options.ranks}",
        keep_every=1 if options.kept else None,
    ) as ckpt:
        ckpt.restore(state)
        first = options.kept + 4
        for step in range(1, first + options.saves):
            if rank == 0 and step == first:
                os.path.exists(MARK)
            state["w"] += 1
            begun = time.process_time()
            barrier.wait()
            ckpt.save(step, state).wait("disk")
            barrier.wait()
            if step >= first:
                with spent.get_lock():
                    spent[step - first] += time.process_time() - begun
        if rank == 0:
            os.path.exists(MARK)
        barrier.wait()


def run(options: argparse.Namespace) -> dict[str, Any]:
    forking, world = multiprocessing.get_context("fork"), options.nodes * options.ranks
    shared = (options, forking.Barrier(world, timeout=600), forking.Array("d", options.saves))
    ranks = [forking.Process(target=train, args=(rank, *shared)) for rank in range(world)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
        assert process.exitcode == 0
    return {"ranks": world, "core_seconds": round(statistics.median(shared[2][:]), 3)}


def count(options: argparse.Namespace) -> dict[str, Any]:
    trace, world = Path(options.root, "trace"), options.nodes * options.ranks
    library, again = f"{options.root}/log.so", [sys.executable, *sys.argv, "--root", options.root]
    with trace.open("a") as file:
        cc = ["cc", "-w", "-shared", "-fPIC", f"-DTRACE={file.fileno()}", "-xc", "-", "-o", library]
        subprocess.run(cc, input=LOGGER, text=True, check=True)
        env = os.environ | {"LD_PRELOAD": library}
        subprocess.run(again, env=env, pass_fds=[file.fileno()], check=True)
    calls = trace.read_text().split(MARK)[1].splitlines()[1:-1]
    # Each staged file is renamed once, by a system call that does not go through libc.
    calls += [call for call in calls if call.startswith("open") and call.endswith(".part")]
    kinds = collections.Counter(
        next((kind for kind, form in KINDS.items() if re.search(form, call)), "other")
        for call in calls
    )
    return {
        "ranks": world,
        "operations_a_rank": round(len(calls) / options.saves / world, 1),
        "by_file": {kind: round(number / options.saves) for kind, number in kinds.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("nodes", 32), ("ranks", 8), ("saves", 5), ("kept", 0)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--count", action="store_true")
    parser.add_argument("--root", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.root:
        run(options)
        return
    with tempfile.TemporaryDirectory(dir="/dev/shm") as options.root:
        print(json.dumps(count(options) if options.count else run(options)))


if __name__ == "__main__":
    main()
