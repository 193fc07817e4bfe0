"""The training scripts of the rows in which a framework iterates over the loader."""

from __future__ import annotations

import contextlib
from typing import Any

import lightning.pytorch as pl
import torch

import tierkeep.accelerate
import tierkeep.lightning
from loaders.job import TOTAL, Recorder, Task, noting_warnings
from loaders.verdicts import Log


class _Crash(Exception):
    """The step after the checkpoint has begun, and is lost."""


class _Module(pl.LightningModule):
    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self.recorder = recorder
        self.layers = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout())

    def on_train_epoch_start(self) -> None:
        for one in self.recorder.with_epoch:
            one.set_epoch(self.current_epoch)

    def training_step(self, batch: Any) -> torch.Tensor:
        if self.global_step == self.recorder.task.stop:
            raise _Crash
        return self.layers(self.recorder.record(self.current_epoch, batch)).tanh().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def under_lightning(task: Task, log: Log, *, has_tierkeep: bool) -> None:
    recorder, ranks = Recorder(task, log), task.setup.ranks
    options = {"ram_dir": task.ram, "every": task.stop or TOTAL}
    keeper = tierkeep.lightning.CheckpointCallback(task.folder / "run", **options)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy="ddp" if ranks > 1 else "auto",
        max_epochs=task.epochs,
        callbacks=[keeper] if has_tierkeep else [],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with noting_warnings(log), contextlib.suppress(_Crash):
        trainer.fit(_Module(recorder), recorder.loader)


def under_accelerate(task: Task, log: Log, *, has_tierkeep: bool) -> None:
    recorder = Recorder(task, log)
    loader, accelerator = recorder.loader, recorder.loader.accelerator
    model = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout())
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01))
    with contextlib.ExitStack() as stack:
        step = 0
        if has_tierkeep:
            stack.enter_context(noting_warnings(log))
            keeper = tierkeep.accelerate.Keeper(accelerator, task.folder / "run", ram_dir=task.ram)
            found = stack.enter_context(keeper).restore()
            step = found.step if found else 0
        else:
            recorder.use_seed_in_first_epoch()
        for epoch in range(loader.iteration, task.epochs):
            for batch in loader:
                step += 1
                accelerator.backward(model(recorder.record(epoch, batch)).tanh().mean())
                optimizer.step()
                optimizer.zero_grad()
                if step == task.stop:
                    keeper.save(step)
                    return
