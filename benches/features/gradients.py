"""What it costs that a checkpoint may need gradients.

    python benches/features/gradients.py [--mb 100] [--rounds 15]

For a state with few tensors and one with many, it times a call of `step` that does not save. It
also times a save right after an update, for each way to clear the gradients, beside a save of a job
that has none. Use a release build.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import tempfile
import time
from collections.abc import Callable

import torch

import tierkeep

#: What a script does between its update and its save.
FORMS: dict[str, Callable[[torch.optim.Optimizer], None]] = {
    "no gradients": lambda optimizer: optimizer.zero_grad(),
    "cleared before the next step": lambda optimizer: None,
    "cleared in place": lambda optimizer: optimizer.zero_grad(set_to_none=False),
}


def seconds(call: Callable[..., object], *arguments: object) -> float:
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def measure(mb: float, layers: int, rounds: int) -> None:
    width = round((mb * 1e6 / 12 / layers) ** 0.5)  # A weight and two moments, of 4 bytes each.
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6)
    state = {"model": model, "optimizer": optimizer}
    saves: dict[str, list[float]] = {name: [] for name in FORMS}
    calls, step = [], 0
    with contextlib.ExitStack() as stack:
        run = stack.enter_context(tempfile.TemporaryDirectory())
        ram = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        ckpt = stack.enter_context(tierkeep.Checkpointer(run, ram_dir=ram))
        ckpt.restore(state)
        for _ in range(rounds):
            for name, clear in FORMS.items():
                for call, times in ((ckpt.step, calls), (ckpt.save, saves[name])):
                    ckpt.wait_all()
                    optimizer.zero_grad()
                    model(torch.ones(width)).sum().backward()
                    optimizer.step()
                    clear(optimizer)
                    times.append(seconds(call, step := step + 1, state))
    print(f"{mb:g} MB in {layers} layers:")
    print(f"  a step without a save: {1e3 * statistics.median(calls):.3f} ms (target 0.1)")
    plain = statistics.median(saves.pop("no gradients"))
    for name, times in saves.items():
        ours = statistics.median(times)
        print(f"  {name} / no gradients: {ours:.4f} s / {plain:.4f} s = {ours / plain:.2f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    for count in (8, 1000):
        measure(options.mb, count, options.rounds)
