"""`every="auto"` beside Orbax's `ContinuousCheckpointingPolicy`, on one JAX training job.

    python benches/features/auto_schedule.py --dir /nvme/scratch

Both get SIGKILL after the same seeded times. Goodput is the step that a last start resumes from,
times the time of a step without checkpoints, divided by the wall time. The bytes are those that
the processes sent to a block device, so `--dir` must not be a tmpfs.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any


def training(layers: int) -> tuple[Any, Any]:
    """The state of an MLP with Adam, 12 MiB a layer, and its step function."""
    import jax
    import optax

    optimizer = optax.adam(1e-4)
    keys = jax.random.split(jax.random.key(0), layers)
    weights = [jax.random.normal(key, (1024, 1024)) / 32 for key in keys]

    def loss(weights: Any, rows: Any) -> Any:
        hidden = rows
        for matrix in weights:
            hidden = jax.numpy.tanh(hidden @ matrix)
        return ((hidden - rows) ** 2).mean()

    def step(state: Any, number: int) -> Any:
        rows = jax.random.normal(jax.random.key(number), (128, 1024))
        updates, moments = optimizer.update(jax.grad(loss)(state["model"], rows), state["optim"])
        return {"model": optax.apply_updates(state["model"], updates), "optim": moments}

    compiled = jax.jit(step)
    state = {"model": weights, "optim": optimizer.init(weights)}
    return state, lambda state, number: jax.block_until_ready(compiled(state, number))


def work(tool: str, run: str, layers: int) -> None:
    """Prints the step that it resumes from, and trains until it is killed."""
    state, train = training(layers)
    if tool == "tierkeep":
        import tierkeep

        ckpt = tierkeep.Checkpointer(run, every="auto")
        found = ckpt.restore(state)
        start, state = (found.step, found.state) if found else (0, state)
    else:
        import orbax.checkpoint as ocp

        options = ocp.CheckpointManagerOptions(
            save_decision_policy=ocp.checkpoint_managers.ContinuousCheckpointingPolicy(),
            max_to_keep=2,
            cleanup_tmp_directories=True,
        )
        manager = ocp.CheckpointManager(run, options=options)
        if start := manager.latest_step() or 0:
            state = manager.restore(start, args=ocp.args.StandardRestore(state))
    print(start, flush=True)
    for step in itertools.count(start + 1):
        state = train(state, step)
        if tool == "tierkeep":
            ckpt.step(step, state)
        else:
            manager.save(step, args=ocp.args.StandardSave(state))


def step_seconds(layers: int) -> float:
    """The fastest of 20 rounds, so that a warm-up or other load does not inflate the goodput."""
    (state, train), rounds = training(layers), []
    for _ in range(20):
        begun = time.monotonic()
        for step in range(10):
            state = train(state, step)
        rounds.append((time.monotonic() - begun) / 10)
    return min(rounds)


def measure(tool: str, lives: list[float], args: argparse.Namespace) -> tuple[int, int]:
    """The step that survives all kills, and the bytes written."""
    with (
        tempfile.TemporaryDirectory(dir=args.dir.resolve()) as disk,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
    ):
        command = [
            sys.executable,
            __file__,
            f"--layers={args.layers}",
            "--work",
            tool,
            f"{disk}/run",
        ]
        env, written = {**os.environ, "TIERKEEP_RAM_DIR": ram, "TIERKEEP_AGENT": "off"}, 0
        for seconds in lives:
            with subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL) as job:
                time.sleep(seconds)
                assert job.poll() is None, f"{tool} has failed"
                counters = Path(f"/proc/{job.pid}/io").read_text()
                job.kill()
            written += int(re.findall(r"^write_bytes: (\d+)", counters, re.M)[0])
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as job:
            assert job.stdout is not None
            line = job.stdout.readline()
            job.kill()
    return int(line), written


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dir", type=Path, default=Path(tempfile.gettempdir()))
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--kills", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=45, help="mean time between kills")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--work", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        work(args.work[0], args.work[1], args.layers)
    dice = random.Random(args.seed)
    lives = [args.seconds * dice.uniform(0.5, 1.5) for _ in range(args.kills)]
    results = {tool: measure(tool, lives, args) for tool in ("tierkeep", "orbax")}
    seconds, wall = step_seconds(args.layers), sum(lives)
    print(f"{12 * args.layers} MiB, {seconds:.3f} s a step, {args.kills} kills in {wall:.0f} s")
    for tool, (step, written) in results.items():
        print(
            f"{tool}: step {step}, goodput {step * seconds / wall:.1%}, {written >> 20} MiB written"
        )


if __name__ == "__main__":
    main()
