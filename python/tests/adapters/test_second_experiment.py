"""Under the trainers, a start is the experiment that its script asks for, or it fails."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from exports import exported, llama
from lightning.pytorch.tuner import Tuner
from lightning.pytorch.tuner.lr_finder import _LRFinder
from test_transformers import Model, data
from transformers import Trainer, TrainingArguments

import tierkeep.lightning
import tierkeep.transformers
from tierkeep.accelerate import Keeper

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


@pytest.fixture(autouse=True)
def new_accelerator():
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.name == "tierkeep"]


class Counter(pl.LightningModule):
    """Each step adds the learning rate to the weight."""

    def __init__(self, lr: float = 1.0, decay: int | None = None) -> None:
        super().__init__()
        self.w, self.lr, self.decay = torch.nn.Parameter(torch.zeros(1)), lr, decay

    def training_step(self, batch: Any) -> torch.Tensor:
        return -self.w.sum()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.lr)
        if self.decay is None:
            return optimizer
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.decay)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def lightning_trainer(run: Path, steps: int, *callbacks: Any) -> pl.Trainer:
    writes = any(isinstance(one, pl.callbacks.ModelCheckpoint) for one in callbacks)
    return pl.Trainer(
        max_steps=steps, accelerator="cpu", logger=False, enable_progress_bar=False,
        enable_model_summary=False, enable_checkpointing=writes, callbacks=list(callbacks),
        default_root_dir=run.parent,
    )  # fmt: skip


def rows(seed: int = 0) -> Any:
    return torch.utils.data.DataLoader([seed, 1])


def under_lightning(run: Path, steps: int, lr: float, seed: int = 0) -> None:
    keeper = tierkeep.lightning.CheckpointCallback(run)
    lightning_trainer(run, steps, keeper).fit(Counter(lr), rows(seed))


def under_trainer(run: Path, steps: int, lr: float, seed: int = 0, saves: str = "no") -> None:
    args = TrainingArguments(
        f"{run}-out", max_steps=steps, learning_rate=lr, save_strategy=saves, use_cpu=True,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(Model(0), args, train_dataset=data(seed))
    trainer.train(tierkeep.transformers.CheckpointCallback(run).newest(trainer))


def under_accelerate(run: Path, steps: int, lr: float) -> None:
    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
    _, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr))
    with Keeper(accelerator, run, every=1) as keeper:
        restored = keeper.restore()
        for step in range(restored.step if restored else 0, steps):
            optimizer.step()
            keeper.step(step + 1)


@pytest.mark.parametrize("train", [under_lightning, under_trainer, under_accelerate])
def test_only_a_finished_job_with_other_settings_fails(train, run, caplog, capsys):
    train(run, 2, 0.5)
    train(run, 2, 0.5)
    with pytest.raises(tierkeep.MismatchError, match=r"0\.5 -> 0\.25.*No step is left"):
        train(run, 2, 0.25)
    capsys.readouterr()
    train(run, 4, 0.25)
    train(run, 4, 0.25)
    assert capsys.readouterr().err.count("applied your changed settings") == 1
    assert warnings(caplog) == []


def test_limit_that_lightning_fills_in_is_no_edit(run, monkeypatch):
    with monkeypatch.context() as patch:  # Release 0.3.0 recorded the limit before `fit` set it.
        patch.setattr(pl.Trainer, "min_epochs", None)
        under_lightning(run, 2, 0.5)
    under_lightning(run, 2, 0.5)


def test_trainers_checkpoint_of_a_deleted_run_is_no_result_of_another_rate(run):
    under_trainer(run, 2, 0.5, saves="steps")
    tierkeep.remove(run)
    with pytest.raises(tierkeep.MismatchError, match=r"0\.5 -> 0\.25.*No step is left"):
        under_trainer(run, 2, 0.25, saves="steps")
    under_trainer(run, 2, 0.5, saves="steps")


@pytest.mark.parametrize("train", [under_lightning, under_trainer])
def test_only_a_finished_job_with_other_data_fails(train, run, capsys):
    train(run, 2, 0.5)
    with pytest.raises(tierkeep.MismatchError, match=r"the data set .*No step is left"):
        train(run, 2, 0.5, seed=7)
    train(run, 4, 0.5, seed=7)
    assert "differ from those of step 2: the data set" in capsys.readouterr().err


@pytest.mark.parametrize("way", ["tuner", "other trainer", "callback"])
def test_rate_of_a_tuner_is_no_edit(way, run, monkeypatch, caplog):
    def train(steps: int, found: float, decay: int | None = None) -> float:
        monkeypatch.setattr(_LRFinder, "suggestion", lambda _: found)
        finders = [pl.callbacks.LearningRateFinder(num_training_steps=2)] * (way == "callback")
        keeper, model = tierkeep.lightning.CheckpointCallback(run), Counter(1.0, decay)
        trainer = lightning_trainer(run, steps, keeper, *finders)
        if not finders:
            searches = trainer if way == "tuner" else lightning_trainer(run, steps)
            Tuner(searches).lr_find(model, rows(), num_training=2)
        trainer.fit(model, rows())
        return model.w.item()

    assert [train(2, 1.0), train(4, 8.0), train(4, 16.0)] == [2, 4, 4]
    if way != "callback":
        run = run.with_name("scheduled")
        assert train(2, 1.0, decay=4) == 1 + 3 / 4
        assert train(3, 8.0, decay=8) == 1 + 3 / 4 + 6 / 8
    assert warnings(caplog) == []


def test_ckpt_path_is_the_jobs_newest_file_or_a_repeat_or_an_error(run, tmp_path, caplog):
    files = tmp_path / "files"

    def train(steps: int, path: Any, run: Path = run, **how: Any) -> tuple[float, pl.Trainer]:
        folder = files if run.name != "other" else tmp_path / "others"
        writer = pl.callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1, save_last=True)
        keeper = tierkeep.lightning.CheckpointCallback(run, **how)
        trainer = lightning_trainer(run, steps, writer, keeper)
        trainer.fit(model := Counter(), rows(), ckpt_path=path)
        return model.w.item(), trainer

    assert [train(steps, "last")[0] for steps in (2, 4)] == [2, 4]
    for steps in (6, 8):
        weight, trainer = train(steps, files / "step=4.ckpt")
        assert weight == steps
    trainer.save_checkpoint(tmp_path / "final.ckpt")
    assert train(8, tmp_path / "final.ckpt")[0] == 8
    assert warnings(caplog) == []
    train(10, None, run.with_name("other"))
    for path in (files / "step=2.ckpt", tmp_path / "others/step=10.ckpt"):
        with pytest.raises(tierkeep.InvalidError, match=r"would not load ckpt_path.*rollback_to=0"):
            train(12, path)
    assert [train(steps, files / "step=2.ckpt", rollback_to=0)[0] for steps in (4, 6)] == [4, 6]
    assert "Lightning has loaded" not in caplog.text


def test_finished_job_fails_for_a_hyperparameter_unless_the_same_command_may_vary_it(
    run, monkeypatch
):
    def train(penalty: float, seed: int, batch: int = 1) -> None:
        model, keeper = Counter(), tierkeep.lightning.CheckpointCallback(run)
        torch.manual_seed(seed)
        model.hparams.update(penalty=penalty, seed=seed)
        lightning_trainer(run, 2, keeper).fit(model, torch.utils.data.DataLoader([0, 1], batch))

    train(0.1, 71)
    train(0.1, 72)
    train(time.time(), 71)
    monkeypatch.setattr("sys.argv", ["train.py", "--seed=73"])
    for edit, name in [((0.2, 71), "penalty"), ((0.1, 73), "seed"), ((0.1, 71, 2), "batch_size")]:
        with pytest.raises(tierkeep.MismatchError, match=name):
            train(*edit)
    monkeypatch.setattr(os, "cpu_count", lambda: 999)
    train(0.2, 71)


def test_ckpt_path_that_the_run_has_outgrown_may_be_gone(run, tmp_path):
    def train(steps: int) -> float:
        keeper, model = tierkeep.lightning.CheckpointCallback(run), Counter()
        lightning_trainer(run, steps, keeper).fit(model, rows(), ckpt_path=file)
        return model.w.item()

    file = tmp_path / "first.ckpt"
    with pytest.raises(FileNotFoundError):
        train(4)
    (first := lightning_trainer(run, 2)).fit(Counter(), rows())
    first.save_checkpoint(file)
    assert train(4) == 4
    file.unlink()
    assert train(6) == 6


def test_model_from_the_runs_own_output_is_no_other_experiment(run, tmp_path):
    def train(source: Path, steps: int) -> None:
        args = TrainingArguments(
            f"{run}-out", max_steps=steps, save_steps=1, learning_rate=0.1, use_cpu=True,
            lr_scheduler_type="constant", report_to="none", disable_tqdm=True,
        )  # fmt: skip
        model, row = type(llama()).from_pretrained(source), torch.tensor([1, 2, 3])
        trainer = Trainer(model, args, train_dataset=[{"input_ids": row, "labels": row}])
        trainer.train(tierkeep.transformers.CheckpointCallback(run, keep_last=1).newest(trainer))

    llama().save_pretrained(base := tmp_path / "base")
    llama(initializer_range=0.5).save_pretrained(other := tmp_path / "other")
    train(base, 2)
    train(Path(f"{run}-out/checkpoint-1"), 3)
    train(exported(run), 4)
    train(base, 4)
    with pytest.raises(tierkeep.MismatchError, match="the model has changed"):
        train(other, 5)
