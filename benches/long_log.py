"""What a long `log_history` adds to a save from transformers' Trainer.

    python benches/long_log.py [--rows 100000]

A tiny model trains with a short log and with a long one, in turns. Prints the medians of the time
that the Trainer waits for the callback at each step.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from typing import Any

import torch
from transformers import PrinterCallback, Trainer, TrainingArguments

from tierkeep.transformers import CheckpointCallback

STEPS, ROUNDS = 30, 3


class Model(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> Any:
        return {"loss": super().forward(x).square().mean()}


class Timed(CheckpointCallback):
    """Begins with a log of so many rows, and times its saves."""

    def __init__(self, run: str, rows: int) -> None:
        super().__init__(run, every=1, disk_every=STEPS, agent=False)
        self.rows = rows
        self.seconds: list[float] = []

    def on_train_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        row = {"loss": 2.3456, "grad_norm": 0.987654321, "learning_rate": 4.5e-05, "epoch": 0.25}
        state.log_history += [{**row, "step": step} for step in range(self.rows)]
        super().on_train_begin(args, state, control, **more)

    def on_step_begin(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        time.sleep(0.02)  # A training step, during which the last save completes.
        begun = time.perf_counter()
        super().on_step_begin(args, state, control, **more)
        self.seconds.append(time.perf_counter() - begun)


def save_seconds(rows: int) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        callback = Timed(f"{folder}/run", rows)
        quiet = {"report_to": "none", "disable_tqdm": True, "save_strategy": "no"}
        args = TrainingArguments(folder, max_steps=STEPS, logging_steps=1, use_cpu=True, **quiet)
        data = [{"x": torch.zeros(4)}] * 1000
        trainer = Trainer(Model(4, 1), args, train_dataset=data, callbacks=[callback])
        trainer.remove_callback(PrinterCallback)
        trainer.train(resume_from_checkpoint=callback.newest(trainer))
        return callback.seconds[3:]  # The first saves make the slots.


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rows", type=int, default=100_000)
    took: dict[int, list[float]] = {0: [], parser.parse_args().rows: []}
    for _ in range(ROUNDS):
        for rows, seconds in took.items():
            seconds += save_seconds(rows)
    short, long = (statistics.median(seconds) * 1000 for seconds in took.values())
    print(f"a save with a short log: {short:.2f} ms; with {max(took):,} more rows: {long:.2f} ms")
    print(f"the log adds {long - short:.2f} ms (bar: 5 ms)")


if __name__ == "__main__":
    main()
