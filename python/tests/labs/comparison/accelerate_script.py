"""A training loop with Accelerate."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from torch.optim import lr_scheduler, swa_utils

from comparison.probe import BATCH, EPOCHS, Probe, Rows


@dataclasses.dataclass
class Progress:
    step: int = 0
    best_step: int = 0
    best_loss: float = math.inf
    waited: int = 0

    def state_dict(self) -> dict[str, Any]:
        return dataclasses.asdict(self)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


class Job:
    def __init__(self, probe: Probe) -> None:
        self.probe, options = probe, probe.options
        config = DataLoaderConfiguration(use_stateful_dataloader=True, use_seedable_sampler=True)
        self.accelerator = accelerator = Accelerator(
            cpu=True, dataloader_config=config, gradient_accumulation_steps=options.accumulation
        )
        model, self.held_out = probe.network(), Rows(BATCH).rows
        optimizer = probe.optimizer(model.parameters())
        loader = torch.utils.data.DataLoader(
            Rows(options.rows), BATCH, shuffle=options.shuffle, num_workers=options.workers
        )
        if options.scheduler == "plateau":
            scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        else:
            scheduler = lr_scheduler.StepLR(optimizer, 1, 0.9)
        self.average = swa_utils.AveragedModel(model, avg_fn=swa_utils.get_ema_avg_fn(0.5))
        prepared = accelerator.prepare(model, optimizer, loader, scheduler)
        self.model, self.optimizer, self.loader, self.scheduler = prepared
        if options.hooks:
            accelerator.register_save_state_pre_hook(self.save_average)
            accelerator.register_load_state_pre_hook(self.load_average)
        else:
            accelerator.register_for_checkpointing(self.average)
        if options.side_effects:
            accelerator.register_save_state_pre_hook(self.back_up)
        self.progress = Progress()
        accelerator.register_for_checkpointing(self.progress)

    def save_average(self, models: Any, weights: Any, folder: str) -> None:
        torch.save(self.average.state_dict(), Path(folder, "average.pt"))

    def back_up(self, models: Any, weights: Any, folder: str) -> None:
        torch.save(weights[0], self.probe.own_file(f"backup-{self.progress.step}/weights.pt"))

    def load_average(self, models: Any, folder: str) -> None:
        self.average.load_state_dict(torch.load(Path(folder, "average.pt")))

    def is_finished(self) -> bool:
        options, progress = self.probe.options, self.progress
        steps = options.max_steps or EPOCHS * math.ceil(len(self.loader) / options.accumulation)
        return progress.step >= steps or progress.waited == options.patience

    def is_due(self, strategy: str | None) -> bool:
        if strategy == "epoch":
            return bool(self.loader.end_of_dataloader)
        return strategy == "steps" and self.progress.step % 2 == 0

    def evaluate(self) -> dict[str, float]:
        rows, progress = self.held_out, self.progress
        loss = (self.model.eval()(rows[:, :4]) - rows[:, :1] - rows[:, 4:]).square().mean().item()
        progress.waited += 1
        if loss < progress.best_loss:
            progress.best_step, progress.best_loss, progress.waited = progress.step, loss, 0
        if self.probe.options.scheduler == "plateau":
            self.scheduler.step(loss)
        return {"val": loss}

    def loop(self, save: Callable[[int, dict[str, float]], None]) -> None:
        probe, progress = self.probe, self.progress
        probe.point("before the loop")
        while not self.is_finished():
            for batch in self.loader:
                probe.trains(progress.step)
                with self.accelerator.accumulate(self.model):
                    loss = (self.model.train()(batch["x"]) - batch["labels"]).square().mean()
                    self.accelerator.backward(loss)
                    self.optimizer.step()
                    self.optimizer.zero_grad()
                if not self.accelerator.sync_gradients:
                    continue
                progress.step += 1
                if probe.options.scheduler == "step":
                    self.scheduler.step()
                self.average.update_parameters(self.model)
                metrics = self.evaluate() if self.is_due(probe.options.evaluation) else {}
                probe.log(progress.step, {"loss": loss.item(), **metrics})
                probe.point("before the save")
                save(progress.step, metrics)
                probe.point("after the save")
                if self.is_finished():
                    break


def _with_keeper(job: Job, probe: Probe) -> None:
    import tierkeep.accelerate

    def save(step: int, metrics: dict[str, float]) -> None:
        stops = keeper.stop_requested()
        must_save = stops or metrics or job.is_finished()
        if options.side_effects and job.is_due(options.saving):
            must_save = True
        (keeper.save if must_save else keeper.step)(step, metrics=metrics)
        if stops:
            sys.exit(143)

    options = probe.options
    settings = {"every": options.every, "trainable_only": options.trainable_only}
    settings |= {"keep_best": 1, "metric": "val", "mode": "min"} if options.best else {}
    with tierkeep.accelerate.Keeper(job.accelerator, probe.run, **settings) as keeper:
        keeper.restore()
        job.loop(save)
    if options.best:
        best = tierkeep.load(probe.run, step=job.progress.best_step)["model"]
        probe.model("best model", job.model.state_dict() | best)


def _with_files(job: Job, probe: Probe) -> None:
    def save(step: int, metrics: dict[str, float]) -> None:
        if probe.options.best and step == job.progress.best_step:
            torch.save(job.model.state_dict(), out / "best.pt")
        if job.is_due(probe.options.saving):
            job.accelerator.save_state(out / f"step_{step}")
            (out / f"step_{step}/DONE").touch()
            probe.record("written", step)

    if probe.options.workers and probe.options.shuffle:
        job.loader.load_state_dict({})  # Or Accelerate would ignore the seed in the first epoch.
    out = Path(probe.out)
    if steps := [int(path.name.removeprefix("step_")) for path in out.glob("step_*")]:
        job.accelerator.load_state(out / f"step_{max(steps)}")
    job.loop(save)
    if probe.options.best:
        probe.model("best model", torch.load(out / "best.pt"))
        probe.record("file", str(out / "best.pt"))


def train(probe: Probe) -> None:
    job, final = Job(probe), Path(probe.out, "final.pt")
    final.parent.mkdir(exist_ok=True)
    (_with_keeper if probe.way == "callback" else _with_files)(job, probe)
    torch.save((job.average if probe.options.averaging else job.model).state_dict(), final)
    probe.model("final model", torch.load(final))
    probe.record("file", str(final))
