"""What the samples of a restore to a GPU cost, relative to a restore of 1 GB from RAM.

It needs no GPU: the samples are taken from CPU tensors, and timed alone. That leaves out the
device's one `cat` and `.cpu()`, and also its copies, which would make the restore longer. Both
figures are medians of CPU time with one thread. Use a release build.
"""

from __future__ import annotations

import functools
import statistics
import tempfile
import time
import timeit
from collections.abc import Callable
from unittest import mock

import torch

import tierkeep
from tierkeep._state._copy_check import RestoreCheck

ROUNDS = 11


def cpu_seconds(work: Callable[[], object]) -> float:
    return timeit.timeit(work, timer=time.process_time, number=1)


def sample(state: list[torch.Tensor]) -> None:
    check = RestoreCheck([])
    for tensor in state:
        check.add(tensor, tensor)
    check.finish()


def measure(count: int) -> None:
    state = [torch.ones(10**9 // 4 // count) for _ in range(count)]
    with (
        tempfile.TemporaryDirectory() as run,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tierkeep.Checkpointer(run, ram_dir=ram, threads=1, check_state=False) as ckpt,
    ):
        ckpt.save(1, state).wait("disk")
        restore = functools.partial(ckpt.restore, state, read_only=True)
        assert restore().tier == "ram"
        rounds = []
        for _ in range(ROUNDS):
            restore_s = cpu_seconds(restore)
            with mock.patch.object(torch.Tensor, "is_cuda", True):
                rounds.append((restore_s, cpu_seconds(lambda: sample(state))))
    restore_s, samples_s = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"{count} tensors: restore {restore_s * 1e3:.1f} ms, samples {samples_s * 1e3:.2f} ms, "
        f"{samples_s / restore_s:.2%}"
    )


if __name__ == "__main__":
    for count in (1000, 20_000):
        measure(count)
