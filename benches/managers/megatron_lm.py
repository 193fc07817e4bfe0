"""Measures a save and a resume of Megatron-LM on one CPU rank.

It runs the real trainer, in the environment that `make test-pretraining` installs. A resume counts
Megatron's whole load, and the opening of the run.

It starts itself in build/tools/megatron for each job.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
SAVES = 7


def timed(owner: Any, name: str, seconds: list[float]) -> None:
    original: Callable[..., Any] = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        begun = time.perf_counter()
        result = original(*args, **kwargs)
        seconds.append(time.perf_counter() - begun)
        return result

    call.__wrapped__ = original  # type: ignore[attr-defined]
    setattr(owner, name, call)


def copy_seconds(size: int) -> float:
    """A plain copy of so many bytes into memory that is already in use."""
    import torch

    source = torch.ones(size, dtype=torch.uint8)
    target = torch.zeros_like(source)
    seconds = []
    for _ in range(5):
        begun = time.perf_counter()
        target.copy_(source)
        seconds.append(time.perf_counter() - begun)
    return median(seconds)


def job(is_attached: bool, flags: list[str]) -> None:
    """Trains until step `SAVES`, writes its times, and is killed."""
    import megatron_job
    import pretraining_job
    from megatron.training import get_timers, training

    import tierkeep

    sys.path.append(f"{ROOT}/benches/suite")
    from harness import warm_free_memory

    inner: list[float] = []
    outer: list[float] = []
    stalls: list[float] = []
    timed(training, "setup_model_and_optimizer", inner)
    if is_attached:
        tierkeep.attach("run", every=1, disk_every=SAVES)
    timed(training, "setup_model_and_optimizer", outer)
    timed(training, "checkpoint_and_decide_exit", stalls)

    def report(step: int) -> None:
        if step < SAVES:
            return
        resume = get_timers()("load-checkpoint").active_time() + outer[0] - inner[0]
        size = 0
        if stalls:
            shards = Path(os.environ["TIERKEEP_RAM_DIR"]).rglob("*.safetensors")
            size = max(shard.stat().st_size for shard in shards)
        Path("times.json").write_text(json.dumps([resume, stalls, size, copy_seconds(size)]))
        signal.raise_signal(signal.SIGKILL)

    pretraining_job.hold = report
    warm_free_memory(4 << 30)
    megatron_job.main(flags)


def start(folder: Path, ram: str, way: str, hidden: int) -> Any:
    variables = os.environ | {
        "PYTHONPATH": f"{ROOT}/python/tests/labs/tools:{folder}/package",
        "PYTHONWARNINGS": "ignore",
        "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0", "RANK": "0", "WORLD_SIZE": "1",
        "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "TIERKEEP_RAM_DIR": ram,
        "TIERKEEP_STATE_DIR": f"{folder}/state",
    }  # fmt: skip
    flags = f"--num-layers 4 --hidden-size {hidden} --save-interval {SAVES} --micro-batch-size 1"
    command = [f"{ROOT}/build/tools/megatron/bin/python", __file__, way, *flags.split()]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    if done.returncode != -signal.SIGKILL:
        sys.exit(f"error: the job has failed:\n{done.stderr[-3000:]}")
    return json.loads((folder / "times.json").read_text())


def main() -> None:
    import tierkeep

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hidden", type=int, default=1024, help="the width of the four layers")
    parser.add_argument("--resumes", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryDirectory(dir="/dev/shm") as ram:
        folder = Path(name)
        (folder / "package").mkdir()
        (folder / "package/tierkeep").symlink_to(Path(tierkeep.__file__).parent)
        _, stalls, size, copy = start(folder, ram, "--attached", args.hidden)
        # The first saves allocate their slots, and Megatron saves the last step too.
        stall = median(stalls[2:-1])
        print(f"state: {size / 1e6:.0f} MB")
        print(f"stall / a copy of the state: {stall:.3f} s / {copy:.3f} s = {stall / copy:.2f}")
        print(f"stall of the step that Megatron saves too: {stalls[-1]:.3f} s", flush=True)
        resumes: dict[str, list[float]] = {"--attached": [], "--native": []}
        for _ in range(args.resumes):
            for way, seconds in resumes.items():
                seconds.append(start(folder, ram, way, args.hidden)[0])
        ours, theirs = map(median, resumes.values())
        print(f"resume from RAM / native: {ours:.3f} s / {theirs:.3f} s = {ours / theirs:.2f}")


if __name__ == "__main__":
    if sys.argv[1:2] in (["--attached"], ["--native"]):
        job(sys.argv[1] == "--attached", sys.argv[2:])
    else:
        main()
