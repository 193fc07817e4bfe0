"""A script for Lightning."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torchmetrics
from lightning.pytorch import callbacks
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

from comparison.probe import BATCH, EPOCHS, STEPS_PER_PAUSE, Probe, Rows


class Module(pl.LightningModule):
    def __init__(self, probe: Probe) -> None:
        super().__init__()
        self.probe, self.options = probe, probe.options
        self.net, self.scale = probe.network(), 1.0
        self.rows, self.held_out = Rows(self.options.rows, self.options.noisy_rows), Rows(BATCH)
        self.mean = torchmetrics.MeanMetric()

    def train_dataloader(self) -> Any:
        options = self.options
        return (StatefulDataLoader if options.stateful_loader else DataLoader)(
            random_split(self.rows, [0.9, 0.1])[0] if options.splits_rows else self.rows,
            BATCH,
            shuffle=bool(options.shuffle),
            num_workers=options.workers,
            persistent_workers=bool(options.workers and options.persistent_workers),
            generator=torch.Generator().manual_seed(1) if options.shuffle == "generator" else None,
        )

    def val_dataloader(self) -> Any:
        return DataLoader(self.held_out, BATCH)

    def loss(self, batch: Any) -> torch.Tensor:
        return (self.net(batch["x"]) - batch["labels"]).square().mean()

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        self.probe.trains(self.global_step)
        loss = self.loss(batch) * self.scale
        self.log("loss", loss, on_epoch=self.options.epoch_metrics)
        if self.options.epoch_metrics:
            self.mean(loss.detach())
            self.log("mean", self.mean, on_step=False, on_epoch=True)
            self.log("max", loss, on_step=False, on_epoch=True, reduce_fx="max")
        return loss

    def on_train_batch_end(self, *_: Any) -> None:
        if self.global_step in self.probe.also_saves:
            self.trainer.save_checkpoint(Path(self.probe.out, "extra.ckpt"))

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("val", self.loss(batch))

    def configure_optimizers(self) -> Any:
        params = [p for p in self.parameters() if p.requires_grad or not self.options.frozen]
        optimizer = self.probe.optimizer(params)
        if (kind := self.options.scheduler) is None:
            return optimizer
        if kind == "plateau":
            scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            return [optimizer], [{"scheduler": scheduler, "monitor": "val"}]
        return [optimizer], [
            {"scheduler": lr_scheduler.StepLR(optimizer, 1, 0.9), "interval": kind}
        ]


class ModuleWithHooks(Module):
    """Saves state of its own, and leaves a frozen layer out of its checkpoints."""

    def setup(self, stage: str) -> None:
        self.strict_loading = not self.leaves_out()

    def leaves_out(self) -> bool:
        return self.options.frozen and not self.options.averaging

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.scale *= 0.9

    def on_train_end(self) -> None:
        self.net[-1].bias.data.mul_(self.scale)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["scale"] = self.scale
        if self.leaves_out():
            del checkpoint["state_dict"]["net.0.weight"]

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.scale = checkpoint["scale"]


class Halve(pl.Callback):
    def on_fit_end(self, trainer: Any, module: Any) -> None:
        module.net[-1].bias.data.mul_(0.5)


class Pause(pl.Callback):
    """Stops, as a job does before its time limit."""

    def __init__(self, probe: Probe) -> None:
        self.probe = probe
        self.step_before = 0

    def is_due(self, moment: str) -> bool:
        return self.probe.options.pause == moment

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        self.step_before = trainer.global_step

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        has_stepped = trainer.global_step > self.step_before
        if self.is_due("steps") and has_stepped and trainer.global_step % STEPS_PER_PAUSE == 0:
            trainer.should_stop |= self.probe.pauses()

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if self.is_due("epoch"):
            trainer.should_stop |= self.probe.pauses()


class Snapshots(pl.Callback):
    """Writes the weights at both ends of each epoch."""

    def __init__(self, probe: Probe) -> None:
        self.probe = probe

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        path = self.probe.own_file(f"epoch-{trainer.current_epoch}-start.pt")
        torch.save(module.state_dict(), path)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        path = self.probe.own_file(f"epoch-{trainer.current_epoch}-end.pt")
        torch.save(module.state_dict(), path)


class Backup(pl.Callback):
    def __init__(self, probe: Probe) -> None:
        self.probe = probe

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        path = self.probe.own_file(f"backup-{trainer.global_step}/weights.pt")
        torch.save(checkpoint["state_dict"], path)


class BackupCheckpoint(callbacks.ModelCheckpoint):
    def _save_checkpoint(self, trainer: Any, filepath: str) -> None:
        super()._save_checkpoint(trainer, filepath)
        trainer.lightning_module.probe.back_up(filepath, trainer.global_step)


class Tracker(pl.loggers.CSVLogger):
    """Lightning's default logger, which also reports to the probe."""

    def __init__(self, probe: Probe) -> None:
        super().__init__(probe.out)
        self.probe = probe

    def log_metrics(self, metrics: Any, step: int) -> None:
        self.probe.log(step, metrics)
        super().log_metrics(metrics, step)

    def after_save_checkpoint(self, callback: Any) -> None:
        # With `save_last`, a step counts only when its second file is written.
        is_last = callback._last_checkpoint_saved == callback.last_model_path
        if callback.monitor is None:
            kind = "written" if is_last or not callback.save_last else "written first"
            self.probe.record(kind, callback._last_global_step_saved)


def _callbacks(probe: Probe) -> list[Any]:
    options, chosen = probe.options, [probe.callback(pl.Callback)]
    folder = None if options.saving == "default" else probe.out
    if options.best:
        chosen.append(
            callbacks.ModelCheckpoint(folder, "best-{step}", "val", save_top_k=options.top_k)
        )
    saver = BackupCheckpoint if options.side_effects == "subclass" else callbacks.ModelCheckpoint
    if options.saving == "steps":
        chosen.append(saver(folder, every_n_train_steps=2, save_last=True))
    elif options.saving != "no":
        chosen.append(saver(folder, save_last=options.save_last))
    if options.side_effects == "hooks":
        chosen += [Snapshots(probe), Backup(probe)]
    if options.pause:
        chosen.append(probe.renamed(Pause))
    if options.end_hook:
        chosen.append(Halve())
        probe.record("end hook", "Halve.on_fit_end")
    if options.hooks:
        probe.record("end hook", "ModuleWithHooks.on_train_end")
    if options.patience:
        chosen.append(callbacks.EarlyStopping("val", patience=options.patience))
    if options.pruning:  # No checkpoint has the copy of the weights that the lottery ticket uses.
        chosen.append(
            callbacks.ModelPruning(
                "l1_unstructured",
                parameter_names=["weight"],
                amount=0.1,
                use_lottery_ticket_hypothesis=False,
            )
        )
    if options.averaging == "ema":
        chosen.append(callbacks.WeightAveraging(avg_fn=torch.optim.swa_utils.get_ema_avg_fn(0.5)))
    elif options.averaging == "swa":
        chosen.append(callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=2, device="cpu"))
    if probe.way == "callback":
        from tierkeep.lightning import CheckpointCallback

        names = ("every", "stop_on_sigterm", "trainable_only")
        chosen.append(CheckpointCallback(probe.run, **{key: vars(options)[key] for key in names}))
    return chosen


def train(probe: Probe) -> None:
    options = probe.options
    module = (ModuleWithHooks if options.hooks else Module)(probe)
    trainer = pl.Trainer(
        accelerator="cpu",
        default_root_dir=probe.out,
        max_epochs=EPOCHS,
        max_steps=options.max_steps or -1,
        accumulate_grad_batches=options.accumulation,
        limit_train_batches=options.limit_batches,
        limit_val_batches=None if options.evaluation else 0,
        val_check_interval=2 if options.evaluation == "steps" else None,
        reload_dataloaders_every_n_epochs=int(options.reload_loaders),
        callbacks=_callbacks(probe),
        logger=Tracker(probe),
        log_every_n_steps=1,
        enable_checkpointing=options.best or options.saving != "no",
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    path = None
    if probe.way == "folder":
        path = os.environ["TIERKEEP_RESUME_FROM"] or None
    elif probe.way == "plain":
        files = (file for file in Path(probe.out).rglob("*.ckpt") if "best" not in file.name)
        path = max(files, key=os.path.getmtime, default=None)
    trainer.fit(module, ckpt_path=path)

    os.makedirs(probe.out, exist_ok=True)
    torch.save(module.state_dict(), final := os.path.join(probe.out, "final.pt"))
    probe.model("final model", torch.load(final))
    probe.record("file", final)
    best = options.best and trainer.checkpoint_callback.best_model_path
    if best and probe.way in ("plain", "folder") and not os.path.exists(best):
        probe.record("result", ["best model", "deleted"])
    elif best:
        probe.model("best model", torch.load(best, weights_only=False)["state_dict"])
        probe.record("file", best)
    if options.saving != "no":
        writer = trainer.checkpoint_callbacks[-1]
        for name, path in (("newest", writer.best_model_path), ("last", writer.last_model_path)):
            if path:
                probe.model(f"{name} model", torch.load(path, weights_only=False)["state_dict"])
