"""Lightning: a resume has the modes, the metrics and the nested objects of an uninterrupted job."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torchmetrics
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader
from torchmetrics.classification import BinaryAUROC, BinaryAveragePrecision

from tierkeep._state.torch import _metrics
from tierkeep.lightning import CheckpointCallback

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

EPOCHS, STEPS = 4, 3


class Died(Exception):
    pass


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class Holder(pl.Callback):
    """Its loader takes one inner object as it is, and passes on the other one."""

    def __init__(self) -> None:
        self.taken, self.loaded = Counter(), Counter()

    def on_train_batch_end(self, *_: Any) -> None:
        self.taken.count += 1
        self.loaded.count += 2

    def state_dict(self) -> dict[str, Any]:
        return {"taken": self.taken, "loaded": self.loaded}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.taken = state["taken"]
        self.loaded.load_state_dict(state["loaded"])


class Warmup(lr_scheduler.LRScheduler):
    def __init__(self, optimizer: Any) -> None:
        self.then = lr_scheduler.CosineAnnealingLR(optimizer, 12)
        super().__init__(optimizer)

    def get_lr(self) -> Any:
        if self.last_epoch < 2:
            return self.base_lrs
        self.then.step()
        return self.then.get_last_lr()


class Net(pl.LightningModule):
    def __init__(self, dies: int | None) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))
        self.dies, self.counter = dies, Counter()
        self.logged, self.best = BinaryAUROC(), torchmetrics.MaxMetric()
        self.by_hand = torchmetrics.MetricCollection([BinaryAUROC(), BinaryAveragePrecision()])
        self.extremes = torchmetrics.MinMaxMetric(torchmetrics.MeanMetric())
        self.seen: dict[str, Any] = {}

    def on_train_start(self) -> None:
        self.train()
        self.best.reset()

    def on_train_epoch_start(self) -> None:
        if self.current_epoch == 1:
            self.net[2].eval()

    def training_step(self, batch: Any) -> torch.Tensor:
        if self.global_step == self.dies:
            raise Died
        if self.global_step == STEPS + 1:
            self.net[2].train()
        self.counter.count += 1
        scores, labels = self.net(batch)[:, 0].sigmoid(), torch.arange(len(batch)) % 2
        self.logged.update(scores.detach(), labels)
        self.by_hand.update(scores, labels)
        self.log("auroc", self.logged, on_step=False, on_epoch=True)
        self.seen[f"step {self.global_step}"] = [scores.tolist(), self.counter.count]
        return (scores - labels).square().mean()

    def validation_step(self, batch: Any) -> None:
        score = [5.0, 9.0, 7.0, 6.0][self.current_epoch]
        self.best(score)
        self.extremes.update(score)

    def on_train_epoch_end(self) -> None:
        if self.current_epoch == 1:
            self.net[1].eval()
        values = self.by_hand.compute() | self.extremes.compute() | {"best": self.best.compute()}
        values["logged"] = self.trainer.callback_metrics["auroc"]
        self.seen[f"epoch {self.current_epoch}"] = {k: v.item() for k, v in values.items()}
        self.by_hand.reset()
        self.extremes.reset()

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["counter"] = self.counter

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.counter = checkpoint["counter"]

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [{"scheduler": Warmup(optimizer), "interval": "step"}]


def fit(run: Path | None, dies: int | None = None, epochs: int = EPOCHS) -> dict[str, Any]:
    torch.manual_seed(0)
    net, holder, loader = Net(dies), Holder(), DataLoader(torch.randn(8 * STEPS, 4), 8)
    trainer = pl.Trainer(
        accelerator="cpu", logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=False, max_epochs=epochs, limit_val_batches=1,
        callbacks=[holder, *([CheckpointCallback(run, every=1)] if run else [])],
    )  # fmt: skip
    with contextlib.suppress(Died):
        trainer.fit(net, loader, loader)
    return net.seen | {"counts": [holder.taken.count, holder.loaded.count]}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "starts",
    [
        [{"dies": 4}, {"dies": 5}, {"dies": 10}],
        [{"dies": 1}, {"epochs": 2}, {"dies": 9}],
        [{"dies": 6}, {"dies": 8}, {"epochs": 3}],
    ],
)
def test_job_continues_as_without_tierkeep(run, caplog, starts):
    seen: dict[str, Any] = {}
    for how in [*starts, {}]:
        seen |= fit(run, **how)
    assert seen == fit(None)
    assert not [r for r in caplog.records if r.name == "tierkeep" and r.levelname == "WARNING"]


@pytest.mark.parametrize(("limit", "value"), [("_BYTES_MAX", 100), ("_ITEMS_MAX", 2)])
def test_metric_with_too_many_predictions_is_left_out(run, caplog, monkeypatch, limit, value):
    monkeypatch.setattr(_metrics, limit, value)
    fit(run, dies=8)
    assert caplog.text.count("the checkpoint lacks the metric model/logged,") == 1
    seen, plain = fit(run), fit(None)
    assert seen["epoch 2"]["best"] == 9
    assert seen["epoch 3"] == plain["epoch 3"]
