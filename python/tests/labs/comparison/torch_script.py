"""A plain PyTorch loop over several epochs, as in the guide."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from comparison.probe import BATCH, EPOCHS, Probe, Rows

_SAMPLERS = {"distributed": DistributedSampler, "stateful": StatefulDistributedSampler}


class Curriculum(Rows):
    """Its rows depend on an attribute, which a worker copies when it starts."""

    scale = 1.0

    def __getitem__(self, index: int) -> dict[str, Any]:
        row = super().__getitem__(index)
        return {"x": row["x"] * self.scale, "labels": row["labels"], "index": index}


class Job:
    def __init__(self, probe: Probe) -> None:
        self.probe = probe
        options = probe.options
        self.model = probe.network()
        self.optimizer = probe.optimizer(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, 0.9)
        self.generator = torch.Generator().manual_seed(1)
        self.held_out = StatefulDataLoader(Rows(2 * BATCH), BATCH, shuffle=True)
        self.sampler = None
        if options.sampler in _SAMPLERS:
            self.rows = Curriculum(2 * options.rows)
            self.sampler = _SAMPLERS[options.sampler](self.rows, num_replicas=2, rank=1)
        else:
            self.rows = Curriculum(options.rows)
        self.loader = StatefulDataLoader(
            self.rows,
            BATCH,
            sampler=self.sampler,
            shuffle=self.sampler is None,
            generator=self.generator if options.sampler == "generator" else None,
            num_workers=options.workers,
            persistent_workers=bool(options.workers and options.persistent_workers),
        )
        self.progress = {"step": 0, "epoch": 0}

    def loss(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        return (self.model(batch["x"]) - batch["labels"]).square().mean()

    def train_step(self, batch: dict[str, torch.Tensor]) -> None:
        self.probe.trains(self.progress["step"])
        loss = self.loss(batch)
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        if self.probe.options.scheduler == "step":
            self.scheduler.step()
        self.progress["step"] += 1
        step = self.progress["step"]
        self.probe.log(step, {"loss": loss.item()})
        self.probe.own_file(f"rows-{step}.txt").write_text(str(batch["index"].tolist()))

    def end_epoch(self) -> None:
        probe = self.probe
        if probe.options.evaluation:
            total = sum(self.loss(batch).item() for batch in self.held_out)
            probe.log(self.progress["step"], {"val": total})
        if probe.options.scheduler == "epoch":
            self.scheduler.step()
        torch.save(self.model.state_dict(), probe.own_file(f"epoch-{self.progress['epoch']}.pt"))
        self.progress["epoch"] += 1

    def loop(self, save: Callable[[], None]) -> None:
        probe = self.probe
        probe.point("before the loop")
        saves_after_epoch = probe.options.saving == "epoch"
        while self.progress["epoch"] < EPOCHS:
            epoch = probe.options.first_epoch + self.progress["epoch"]
            if self.sampler is not None:
                self.sampler.set_epoch(epoch)
            self.rows.scale = 0.5 if self.loader.persistent_workers else 1 / (1 + epoch)
            for batch in self.loader:
                self.train_step(batch)
                probe.point("before the save")
                is_last = self.progress["step"] % len(self.loader) == 0
                if not (is_last and saves_after_epoch):
                    save()
                probe.point("after the save")
            self.end_epoch()
            if saves_after_epoch:
                save()
            probe.point("after the epoch")


def _with_checkpointer(job: Job, probe: Probe) -> None:
    import tierkeep.torch

    def save() -> None:
        step = job.progress["step"]
        stops = ckpt.stop_requested()
        if stops or step == EPOCHS * len(job.loader):
            ckpt.save(step, state)
        else:
            ckpt.step(step, state)
        if stops:
            sys.exit(143)

    options = probe.options
    names = ("scheduler", "loader", "held_out", "generator", "progress")
    state = {name: getattr(job, name) for name in names}
    if options.training_state:
        state = tierkeep.torch.training_state(
            job.model, job.optimizer, trainable_only=options.trainable_only, **state
        )
    else:
        state |= {"model": job.model, "optimizer": job.optimizer, "rng": tierkeep.Rng()}
    with tierkeep.Checkpointer(probe.run, every=options.every) as ckpt:
        if not ckpt.restore(state) and options.saves_step_0:
            ckpt.save(0, state)
        job.loop(save)


def train(probe: Probe) -> None:
    job = Job(probe)
    if probe.way == "plain":
        job.loop(lambda: None)
    else:
        _with_checkpointer(job, probe)
    probe.model("final model", job.model.state_dict())
