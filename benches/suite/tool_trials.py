"""The trials of the table of tools. Each runs in a new process, and the tools take turns.

A trial saves twice and measures the second save, because the first makes buffers and threads.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
import workloads
from harness import (
    THREADS,
    TrialError,
    forked,
    scratch,
    seconds_of,
    settle,
    shuffled,
    warm_free_memory,
)
from tools import TOOLS, Tool, files_below

Result = dict[str, Any]

#: One and a half times the tiny state.
FULL_DISK = "size=84m"


def cpu_seconds() -> float:
    """Of all processes of this trial, and of their children that have ended."""
    seconds = 0.0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            if int(fields[2]) == os.getpgrp():
                clock = ~int(path.parent.name) << 3 | 2  # As `clock_getcpuclockid` computes it.
                seconds += time.clock_gettime(clock)
                seconds += sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")
    return seconds


class Training:
    """Stands for a training loop: one thread of many small operations that Python issues."""

    def __init__(self, state: workloads.State) -> None:
        torch.set_num_threads(1)
        self.matrix = torch.randn(192, 192)
        self.pages = [tensor.view(-1).view(torch.int64)[::512] for tensor in state.values()]
        self.step_s = statistics.mean(sorted(seconds_of(self.step) for _ in range(50))[5:-5])
        self.write_s = min(seconds_of(self.write) for _ in range(2))

    def step(self) -> None:
        for _ in range(20):
            torch.mm(self.matrix, self.matrix)

    def write(self) -> None:
        """Writes to each page of the state as an optimizer does, and changes nothing."""
        for pages in self.pages:
            pages.add_(0)


def save_beside_training(tool: Tool, training: Training, step: int) -> Result:
    with ThreadPoolExecutor(1) as pool:
        torch.set_num_threads(THREADS)
        warm_free_memory(2 * workloads.bytes_of(tool.state))
        cpu, begun = cpu_seconds(), time.perf_counter()
        wait = tool.save(step)
        stall, own_cpu = time.perf_counter() - begun, time.thread_time()
        durable = pool.submit(lambda: (wait(), time.perf_counter() - begun)[1])
        torch.set_num_threads(1)
        training.write()
        steps = 0
        while not durable.done():
            training.step()
            steps += 1
        trained = training.write_s + steps * training.step_s
        lost = max(stall, time.perf_counter() - begun - trained)
        own_cpu = time.thread_time() - own_cpu
    cpu = cpu_seconds() - cpu - own_cpu
    return {"stall": stall, "lost": lost, "durable": durable.result(), "cpu": max(0, cpu)}


def restored(tool: Tool, restore: Callable[[int], None], step: int) -> float:
    for tensor in tool.state.values():
        tensor.zero_()
    settle()
    seconds = seconds_of(lambda: restore(step))
    assert workloads.is_at(tool.state, step), "it has restored other bits"
    return seconds


def restored_often(tool: Tool, restore: Callable[[int], None], step: int) -> float:
    """Repeats a short restore, whose time would be noisy."""
    seconds: list[float] = []
    while len(seconds) < 5 and sum(seconds) < 0.2:
        seconds.append(restored(tool, restore, step))
    return statistics.median(seconds)


def set_cached(folder: Path, is_cached: bool) -> None:
    buffer = bytearray(1 << 20)
    for path in files_below(folder):
        with open(path, "rb", buffering=0) as file:
            while is_cached and file.readinto(buffer):
                pass
            if not is_cached:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def memory_bytes() -> int:
    """Of the whole machine, because tools keep their copies in other processes and in tmpfs."""
    fields = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text().splitlines())
    return (int(fields["AnonPages:"]) + int(fields["Shmem:"])) << 10


def timed(kind: type[Tool], workload: str, folder: Path) -> Result:
    state = workloads.at_step(workload, 1)
    memory = [memory_bytes()]
    with contextlib.closing(kind(folder, state)) as tool:
        torch.set_num_threads(THREADS)
        # Memory is sampled during the first save, because nothing else is measured then.
        with ThreadPoolExecutor(1) as pool:
            wait = tool.save(1)
            first = pool.submit(wait)
            memory.append(memory_bytes())
            while not first.done():
                time.sleep(0.01)
                memory.append(memory_bytes())
            first.result()
        workloads.train_to(state, 2)
        result = save_beside_training(tool, Training(state), 2)
        result["memory"] = (max(*memory, memory_bytes()) - memory[0]) / 1e9
        torch.set_num_threads(THREADS)  # No training competes with a restore.
        if tool.has_ram:
            result["ram"] = restored_often(tool, tool.restore_from_ram, 2)
        tool.lose_ram()
    return result


def restart(kind: type[Tool], workload: str, folder: Path) -> Result:
    """Restores the files that `timed` has left in another process."""
    torch.set_num_threads(THREADS)
    with contextlib.closing(kind(folder, workloads.at_step(workload, 0))) as tool:
        set_cached(tool.place(2), False)
        warm_free_memory(2 * workloads.bytes_of(tool.state))
        cold = restored(tool, tool.restore, 2)
        set_cached(tool.place(2), True)
        return {"cold": cold, "hot": restored_often(tool, tool.restore, 2)}


def outcome(tool: Tool, step: int) -> str:
    """What a restore gives: "right", "wrong" or "error"."""
    workloads.train_to(tool.state, 0)
    try:
        tool.restore(step)
    except BaseException:  # DCP's errors are no Exceptions.
        return "error"
    return "right" if workloads.is_at(tool.state, step) else "wrong"


def flipped(kind: type[Tool], workload: str, folder: Path) -> Result:
    """One bit flips in the middle of the largest file."""
    state = workloads.at_step(workload, 1)
    with contextlib.closing(kind(folder, state)) as tool:
        tool.save(1)()
        tool.lose_ram()
        assert outcome(tool, 1) == "right"
        path = max(files_below(tool.place(1)), key=lambda path: path.stat().st_size)
        with open(path, "r+b", buffering=0) as file:
            middle = path.stat().st_size // 2
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, middle)[0] ^ 1]), middle)
        return {
            "flip": {"error": "error", "wrong": "**wrong bits**"}.get(outcome(tool, 1), "right")
        }


def full(kind: type[Tool], workload: str, folder: Path) -> Result:
    """`folder` has room for one and a half checkpoints."""
    state = workloads.at_step(workload, 1)
    with contextlib.closing(kind(folder, state)) as tool:
        tool.save(1)()
        workloads.train_to(state, 2)
        try:
            tool.save(2)()
            verdict = "**says saved**"
        except TimeoutError:
            verdict = "**silent**"
        except BaseException:
            verdict = "error"
        shutil.rmtree(os.environ["TIERKEEP_RAM_DIR"], ignore_errors=True)
        older = "" if outcome(tool, 1) == "right" else ", **loses the step before**"
        return {"full": verdict + older}


def faults(kind: type[Tool], workload: str) -> Result:
    with scratch() as folder:
        result: Result = forked(flipped, kind, workload, folder)
    with scratch() as folder:
        if subprocess.run(["mount", "-t", "tmpfs", "-o", FULL_DISK, "full", folder]).returncode:
            return result | {"full": "not run: needs root"}
        try:
            return result | forked(full, kind, workload, folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


def times(kind: type[Tool], workload: str) -> Result:
    with scratch() as folder:
        result: Result = forked(timed, kind, workload, folder)
        return result | forked(restart, kind, workload, folder)


def measure(workload: str, deadline: float) -> Iterator[Result]:
    """Runs one round, and more while they fit before `deadline`."""

    def row(trial: Callable[..., Result], name: str, workload: str) -> Result:
        try:
            return {"tool": name, **trial(TOOLS[name], workload)}
        except TrialError as error:
            return {"tool": name, "error": str(error)}

    for name, kind in TOOLS.items():
        kind.preload()
        yield row(faults, name, "tiny")
    begun = time.monotonic()
    for rounds in itertools.count(1):
        for name in shuffled(TOOLS, rounds):
            yield row(times, name, workload)
        if time.monotonic() + (time.monotonic() - begun) / rounds > deadline:
            return
