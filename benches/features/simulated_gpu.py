"""What tierkeep's own code costs on the GPU path. It needs no GPU, and shows nothing about one.

    python benches/features/simulated_gpu.py [--gb 2] [--rounds 9]

It counts the launches for the sums of 8 GB in 600 tensors. It also times a restore from RAM to a
simulated GPU whose copies and kernels take no time, beside a restore into host tensors. That state
has 75 tensors for each GB. Use a release build.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch

import tierkeep
from tierkeep._device import sums, verify

sys.path.append(str(Path(__file__).parents[2] / "python/tests"))
import fake_cuda


def tensors(gb: float, device: str) -> list[torch.Tensor]:
    """Two large tensors for each small one. Their memory is not touched."""
    sizes = [3 * 10**6, 7 * 10**6, 1536] * round(25 * gb)
    return [torch.empty(size, device=device) for size in sizes]


def launches(cuda: fake_cuda.FakeCuda) -> int:
    sums.of([torch.ones(1, device="cuda")])
    state, before = tensors(8, "cuda"), cuda.driver.launches
    sums.queue(state)
    cuda.current_stream().queue.clear()
    return cuda.driver.launches - before + 1  # torch fills the result with zeros.


def restores(cuda: fake_cuda.FakeCuda, gb: float, rounds: int) -> dict[str, float]:
    states = {device: tensors(gb, device) for device in ("cpu", "cuda")}
    times: dict[str, list[float]] = {device: [] for device in states}
    with (
        fake_cuda.unsimulated(),  # Otherwise each call of torch would take ten times as long.
        tempfile.TemporaryDirectory() as run,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tierkeep.Checkpointer(run, ram_dir=ram, check_state=False) as ckpt,
        mock.patch.object(cuda.driver, "_own", list),  # A new queue for each call: nothing runs.
        mock.patch.object(verify.UploadCheck, "finish"),
    ):
        ckpt.save(1, [tensor.uniform_() for tensor in states["cpu"]]).wait("disk")
        for _ in range(rounds):
            for device, state in states.items():
                begun = time.perf_counter()
                found = ckpt.restore(state, read_only=True)
                times[device].append(time.perf_counter() - begun)
                assert found is not None and found.tier == "ram"
    return {device: statistics.median(seconds) for device, seconds in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gb", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    with fake_cuda.simulated() as cuda:
        print(f"launches for the sums of 8 GB in 600 tensors: {launches(cuda)} (target 50)")
        seconds = restores(cuda, args.gb, args.rounds)
    print(
        f"a restore to the simulated GPU / into host tensors: {seconds['cuda']:.3f} s / "
        f"{seconds['cpu']:.3f} s = {seconds['cuda'] / seconds['cpu']:.2f} (target 1.2)"
    )


if __name__ == "__main__":
    main()
