"""The seconds from the kill of a trainer to its first new step, part by part.

    python benches/restart.py [--rounds 7] [--picture build/restart.png]

An agent keeps 1 GiB of state in RAM. Each round kills the trainer and starts it again at once.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

BYTES = "reading and checking the bytes"
#: In order. True: tierkeep's own.
PARTS = {
    "the old process ends": False,
    "Python starts": False,
    "import torch": False,
    "import tierkeep": True,
    "the script makes its model": False,
    "finding the agent": True,
    "checking that the state can be saved": True,
    "deciding on the step": True,
    "matching names and shapes": True,
    BYTES: True,
    "loading objects, reserving slots": True,
    "the first step": False,
}


def train(run: str, socket: str) -> None:
    """Prints when each part has ended, saves, and waits to be killed."""
    ends = [time.monotonic()]

    def mark() -> None:
        ends.append(time.monotonic())

    def marked(owner: Any, name: str, before: bool = False) -> None:
        plain = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            if before:
                mark()
            result = plain(*arguments, **options)
            mark()
            return result

        setattr(owner, name, call)

    import torch

    mark()
    import tierkeep
    from tierkeep._restore import _plan

    mark()
    from state import Gpt

    model = Gpt()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    state = {"model": model, "optimizer": optimizer}
    mark()
    ckpt = tierkeep.Checkpointer(run, agent=socket)
    assert ckpt._session.handle is not None  # `restore` would connect by itself.
    mark()
    marked(ckpt, "_find", before=True)
    marked(_plan.Plan, "fill", before=True)
    found = ckpt.restore(state)
    mark()
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, 1e-3)
    optimizer.step()
    mark()
    assert found is None or found.tier == "ram"
    ckpt.save(found.step + 1 if found else 1, state).wait("disk")
    print(json.dumps(ends), flush=True)
    time.sleep(600)


@contextlib.contextmanager
def started(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def measure(rounds: int) -> dict[str, float]:
    os.environ.setdefault("TIERKEEP_LOG", "warn")
    took = []
    with (
        tempfile.TemporaryDirectory(dir=os.environ.get("TIERKEEP_BENCH_DIR")) as disk,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
    ):
        socket, killed = f"{ram}/agent.sock", 0.0
        command = os.path.join(os.path.dirname(sys.executable), "tierkeep")
        with started(command, "agent", "--ram-dir", ram, "--socket", socket):
            for _ in range(rounds + 2):
                begun = time.monotonic()
                with started(sys.executable, __file__, "--train", f"{disk}/run", socket) as trainer:
                    assert trainer.stdout is not None
                    ends = [killed, begun, *json.loads(trainer.stdout.readline())]
                    took.append([b - a for a, b in itertools.pairwise(ends)])
                    killed = time.monotonic()
    # The first start restores nothing, and the second one makes the second slot.
    return dict(zip(PARTS, map(statistics.median, zip(*took[2:], strict=True)), strict=True))


def draw(parts: dict[str, float], path: str) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4), layout="constrained")
    axes, seconds = figure.subplots(), list(parts.values())
    colours = ["#0072b2" if is_ours else "#bbb" for is_ours in PARTS.values()]
    starts = [0, *itertools.accumulate(seconds)][:-1]
    bars = axes.barh(list(parts), seconds, left=starts, color=colours)
    axes.bar_label(bars, [f"{part * 1000:.0f} ms" for part in seconds], padding=3)
    axes.invert_yaxis()
    axes.set(xlabel="seconds after the kill", xlim=(0, 1.12 * sum(seconds)))
    axes.set_title("From a kill to the first new step, 1 GiB. Blue is tierkeep.")
    figure.savefig(path, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--picture", help="where to draw the parts")
    parser.add_argument("--train", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.train:
        return train(*args.train)
    parts = measure(args.rounds)
    for name, seconds in parts.items():
        print(f"{name:40}{seconds * 1000:7.0f} ms")
    ours = sum(seconds for name, seconds in parts.items() if PARTS[name] and name != BYTES)
    print(f"tierkeep beyond the bytes: {ours * 1000:.0f} ms (bar: 100 ms)")
    return draw(parts, args.picture) if args.picture else None


if __name__ == "__main__":
    main()
