"""Saves and restores through the trainers, timed from the model's `forward`.

A step trains only one small parameter, so the time between two steps is the stall. A restore is the
time to the first step in a new process, whose optimizer has no state yet.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import deepspeed  # noqa: F401  # Each new Trainer would import it.
import lightning.pytorch as pl
import torch
import workloads
from accelerate import Accelerator
from direct import RAM_ONLY
from harness import THREADS, Samples, finish, seconds_of, settle, warm_free_memory
from transformers import Trainer, TrainingArguments
from workloads import State, copy_into

import tierkeep.accelerate
import tierkeep.lightning
import tierkeep.torch
import tierkeep.transformers

ROWS = [{"x": torch.zeros(1)}] * 1000
MOMENTS = ("exp_avg", "exp_avg_sq")
#: Trains until the process ends.
Train = Callable[[], object]


class Model(pl.LightningModule):
    def __init__(self, source: State, on_step: Callable[[], None]) -> None:
        super().__init__()
        weights = {n.removeprefix("model_"): t for n, t in source.items() if n.startswith("model_")}
        self.weights = torch.nn.ParameterDict({n: torch.zeros_like(t) for n, t in weights.items()})
        self.trained = torch.nn.Parameter(torch.ones(1))
        self.adam, self.on_step = torch.optim.AdamW(self.parameters()), on_step

    def forward(self, x: Any) -> dict[str, torch.Tensor]:
        self.on_step()
        return {"loss": self.trained.sum()}

    def training_step(self, batch: Any) -> Any:
        return self(batch)

    def configure_optimizers(self) -> Any:
        return self.adam

    def copy_from(self, source: State) -> None:
        """What any restore must do: fill the weights, and new memory for the optimizer."""
        for name, weight in self.weights.items():
            weight.detach().copy_(source[f"model_{name}"])
            moments = {kind: source[f"{kind}_{name}"].clone() for kind in MOMENTS}
            self.adam.state[weight] = {"step": torch.ones(()), **moments}

    def tensors(self) -> State:
        state = {f"model_{name}": weight.detach() for name, weight in self.weights.items()}
        for kind, (name, weight) in itertools.product(MOMENTS, self.weights.items()):
            state[f"{kind}_{name}"] = self.adam.state[weight][kind]
        return state


def own_loop(model: Model, run: Path) -> Train:
    def train() -> None:
        state = tierkeep.torch.training_state(model, model.adam)
        ckpt = tierkeep.Checkpointer(run, **RAM_ONLY)
        ckpt.restore(state)
        for step, row in enumerate(ROWS, 1):
            model(row)
            ckpt.save(step, state)

    return train


def accelerate(model: Model, run: Path) -> Train:
    accelerator = Accelerator(cpu=True)
    accelerator.prepare(model, model.adam)

    def train() -> None:
        keeper = tierkeep.accelerate.Keeper(accelerator, run, **RAM_ONLY)
        keeper.restore()
        for step, row in enumerate(ROWS, 1):
            model(row)
            keeper.save(step)

    return train


def lightning(model: Model, run: Path, has_tierkeep: bool = True) -> Train:
    keeper = tierkeep.lightning.CheckpointCallback(run, every=1, **RAM_ONLY)
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=1, callbacks=[keeper] if has_tierkeep else [], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    return lambda: trainer.fit(model, torch.utils.data.DataLoader(ROWS))


def transformers(model: Model, run: Path, has_tierkeep: bool = True) -> Train:
    keeper = tierkeep.transformers.CheckpointCallback(run, every=1, **RAM_ONLY)
    args = TrainingArguments(
        f"{run}-out", use_cpu=True, report_to="none", disable_tqdm=True, save_strategy="no"
    )
    trainer = Trainer(model, args, train_dataset=ROWS, optimizers=(model.adam, None))
    return lambda: trainer.train(keeper.newest(trainer) if has_tierkeep else None)


TRAINERS: dict[str, Callable[..., Train]] = {
    "`training_state`": own_loop,
    "Accelerate": accelerate,
    "Lightning": lightning,
    "the Trainer": transformers,
}


def saves(name: str, run: Path, source: State, rounds: int) -> None:
    samples: Samples = {"save": [], "copy": []}
    begun = 0.0

    def on_step() -> None:
        nonlocal begun
        samples["save"].append(time.perf_counter() - begun)
        settle()
        samples["copy"].append(seconds_of(lambda: copy_into(model.tensors(), source)))
        if len(samples["save"]) == rounds + 3:
            finish({what: seconds[3:] for what, seconds in samples.items()})
        settle()
        begun = time.perf_counter()

    torch.set_num_threads(THREADS)
    model = Model(source, on_step)
    model.copy_from(source)
    TRAINERS[name](model, run)()


def start(name: str, run: Path, source: State, has_tierkeep: bool = True) -> None:
    def on_step() -> None:
        seconds = time.perf_counter() - begun
        assert not has_tierkeep or workloads.is_same(model.tensors(), source)
        finish(seconds)

    torch.set_num_threads(THREADS)
    model = Model(source, on_step)
    train = TRAINERS[name](model, run) if has_tierkeep else TRAINERS[name](model, run, False)
    if has_tierkeep:
        warm_free_memory(workloads.bytes_of(source))
    settle()
    begun = time.perf_counter()
    train()


def first_copy(source: State) -> float:
    torch.set_num_threads(THREADS)
    model = Model(source, lambda: None)
    warm_free_memory(workloads.bytes_of(source))
    return seconds_of(lambda: model.copy_from(source))
