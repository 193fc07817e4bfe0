"""Measures one tool. For each line of JSON on its input, it forks a process that does one trial.

A trial saves twice and measures the second save, because the first makes buffers and threads.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import statistics
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import tools
import torch
import workloads
from tools import Tool, files_below

Result = dict[str, Any]

#: The longest that a trial may take.
TRIAL_SECONDS = 240


def seconds_of(operation: Callable[[], object]) -> float:
    begun = time.perf_counter()
    operation()
    return time.perf_counter() - begun


def cpu_seconds() -> float:
    """Of all processes of this trial, and of their children that have ended."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15])) if int(fields[2]) == os.getpgrp() else 0
    return ticks / os.sysconf("SC_CLK_TCK")


class Training:
    """Stands for a training loop: one thread of many small operations that Python issues."""

    def __init__(self, state: workloads.State) -> None:
        self.matrix = torch.randn(192, 192)
        self.pages = [tensor.view(-1).view(torch.int64)[::512] for tensor in state.values()]
        self.step_s = statistics.mean(sorted(seconds_of(self.step) for _ in range(100))[5:-5])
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
        cpu, begun = cpu_seconds(), time.perf_counter()
        wait = tool.save(step)
        stall, own_cpu = time.perf_counter() - begun, time.thread_time()
        durable = pool.submit(lambda: (wait(), time.perf_counter() - begun)[1])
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
    seconds = seconds_of(lambda: restore(step))
    assert workloads.is_at(tool.state, step), "it has restored other bits"
    return seconds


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
    state = workloads.empty(workload)
    workloads.train_to(state, 1)
    memory = [memory_bytes()]
    with contextlib.closing(kind(folder, state)) as tool:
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
        torch.set_num_threads(len(os.sched_getaffinity(0)))  # No training competes with a restore.
        if tool.has_ram:
            result["ram"] = restored(tool, tool.restore_from_ram, 2)
        tool.lose_ram()
    return result


def restart(cache: str, kind: type[Tool], workload: str, folder: Path) -> Result:
    """Restores the files that `timed` has left in another process."""
    torch.set_num_threads(len(os.sched_getaffinity(0)))
    with contextlib.closing(kind(folder, workloads.empty(workload))) as tool:
        set_cached(tool.place(2), cache == "hot")
        return {cache: restored(tool, tool.restore, 2)}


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
    state = workloads.empty(workload)
    workloads.train_to(state, 1)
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
    state = workloads.empty(workload)
    workloads.train_to(state, 1)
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


TRIALS = {
    "timed": timed,
    "flipped": flipped,
    "full": full,
    "cold": partial(restart, "cold"),
    "hot": partial(restart, "hot"),
}


def run(kind: type[Tool], options: dict[str, str]) -> None:
    """In a new process, whose group ends with it."""
    os.setpgid(0, 0)
    signal.alarm(TRIAL_SECONDS)
    file = os.open(
        options["result"], os.O_WRONLY
    )  # Now, because a tool may use up all descriptors.
    try:
        result = TRIALS[options["trial"]](kind, options["workload"], Path(options["folder"]))
    except BaseException as error:
        traceback.print_exc()
        line = str(error).strip().rpartition("\n")[2]
        result = {"error": f"{type(error).__name__}: {line[:200]}"}
    os.ftruncate(file, os.write(file, json.dumps(result).encode()))
    os._exit(0)


def main() -> None:
    warnings.simplefilter("ignore")
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Some tools log to the standard output.
    torch.set_num_threads(1)
    kind: type[Tool] = getattr(tools, sys.argv[1])
    kind.preload()
    print("ready", file=answers)
    for line in sys.stdin:
        if (child := os.fork()) == 0:
            run(kind, json.loads(line))
        os.waitpid(child, 0)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        print("done", file=answers)


if __name__ == "__main__":
    main()
