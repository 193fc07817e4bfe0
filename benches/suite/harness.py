"""Clocks, scratch folders, and trials in forked processes, which need not import anything again.

A process that forks keeps torch on one thread, because OpenMP's threads do not survive a fork.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import json
import mmap
import os
import random
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NoReturn

#: For tierkeep and for every baseline.
THREADS = min(len(os.sched_getaffinity(0)), 8)
TRIAL_SECONDS = 90

Samples = dict[str, list[float]]

_result_file = -1


class TrialError(Exception):
    """A trial has raised an exception, died or run out of time."""


def forked(trial: Callable[..., Any], *args: Any) -> Any:
    """Calls `trial` in a new process group, and returns its result."""
    global _result_file
    with tempfile.TemporaryFile() as file:
        gc.freeze()  # Otherwise the child's collector would copy the pages of all modules.
        ctypes.CDLL(None).malloc_trim(0)  # And its allocations would copy freed pages.
        if (child := os.fork()) == 0:
            _result_file = file.fileno()
            os.setpgid(0, 0)
            signal.alarm(TRIAL_SECONDS)
            try:
                finish(trial(*args))
            except BaseException as error:
                traceback.print_exc()
                finish(repr(error)[:200], code=1)
        try:
            status = os.waitpid(child, 0)[1]
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
        result = json.loads(file.read() or '"its process died or ran out of time"')
    if status:
        raise TrialError(result)
    return result


def finish(result: object, code: int = 0) -> NoReturn:
    """Ends a trial as a crash would, so that its checkpoints stay in RAM."""
    os.pwrite(_result_file, json.dumps(result).encode(), 0)
    os._exit(code)


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """A new folder on disk. Meanwhile, tierkeep has a new RAM directory."""
    with (
        tempfile.TemporaryDirectory(dir=os.environ["TIERKEEP_BENCH_DIR"]) as folder,
        tempfile.TemporaryDirectory(prefix="tierkeep-bench-", dir="/dev/shm") as ram,
    ):
        os.environ["TIERKEEP_RAM_DIR"] = f"{ram}/ram"
        yield Path(folder)
    os.sync()  # The next trial does not pay for this one's deletions.


def seconds_of(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    _result = work()  # It is freed after the clock has stopped.
    return time.perf_counter() - begun


def shuffled(names: Iterable[str], seed: int) -> list[str]:
    order = list(names)
    random.Random(seed).shuffle(order)
    return order


def in_turns(works: dict[str, Callable[[], object]], rounds: int) -> Samples:
    """Seconds of each work. The order changes, and a first round is not counted."""
    samples: Samples = {name: [] for name in works}
    for number in range(rounds + 1):
        for name in shuffled(works, number):
            settle()
            samples[name].append(seconds_of(works[name]))
    return {name: seconds[1:] for name, seconds in samples.items()}


def settle() -> None:
    """Waits up to 3 s until this process is idle. OpenMP's threads spin after their work, and
    tierkeep prepares slots in the background.
    """
    for _ in range(300):
        before = time.process_time()
        time.sleep(0.01)
        if time.process_time() - before < 0.002:
            return


def warm_free_memory(count: int) -> None:
    """Uses and frees `count` bytes. A virtual machine may return free memory to its host within
    seconds. Getting it back would make a tool that allocates up to five times slower, at random.
    """
    with mmap.mmap(-1, count, mmap.MAP_PRIVATE) as memory:
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)  # Only large blocks are returned.
        memory[:: mmap.PAGESIZE] = bytes(len(range(0, count, mmap.PAGESIZE)))
