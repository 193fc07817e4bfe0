"""A changed learning rate applies under the trainers."""

import lightning
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from test_transformers import Model, data
from transformers import Trainer, TrainerCallback, TrainingArguments

import tierkeep.lightning
from tierkeep.accelerate import Keeper
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.slow


def under_trainer(run, rate, steps, **how):
    args = TrainingArguments(
        f"{run}-out", max_steps=steps, learning_rate=rate, lr_scheduler_type="constant",
        save_strategy="no", use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    keeper = CheckpointCallback(run)
    trainer = Trainer(Model(0), args, train_dataset=data(), callbacks=[keeper])
    trainer.train(resume_from_checkpoint=keeper.newest(trainer, **how))
    return trainer.optimizer


def under_accelerate(run, rate, steps, **how):
    accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD([{"params": model.weight}, {"params": model.bias}], rate)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1)
    _, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    with Keeper(accelerator, run) as keeper:
        keeper.restore(**how)
        optimizer.step()
        scheduler.step()
        keeper.save(steps)
    return optimizer


@pytest.mark.parametrize("train", [under_trainer, under_accelerate])
def test_new_rate_applies_unless_that_is_turned_off(train, tmp_path, ram):
    def rates(run, **how):
        train(tmp_path / run, 0.01, 2)
        optimizer = train(tmp_path / run, 0.001, 5, **how)
        return [group["lr"] for group in optimizer.param_groups]

    try:
        assert rates("kept", apply_changes=False) == [0.01, 0.01]
        assert rates("applied") == [0.001, 0.001]
        assert rates("advised", rollback_to=2) == [0.001, 0.001]
        restarted = train(tmp_path / "advised", 0.001, 6, rollback_to=2)
        assert [group["lr"] for group in restarted.param_groups] == [0.001, 0.001]
        assert rates("excluded", exclude=["optimizer/param_groups/*/lr"]) == [0.001, 0.001]
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)


def linear_under_trainer(run, rate, steps, native=False, **how):
    """The rate of each step. With `native`, only the Trainer's own checkpoint is left."""
    args = TrainingArguments(
        f"{run}-out", max_steps=steps, learning_rate=rate, warmup_steps=2, weight_decay=rate,
        save_strategy="steps" if native else "no", use_cpu=True, report_to="none",
        disable_tqdm=True,
    )  # fmt: skip
    used = []
    watch = TrainerCallback()
    watch.on_step_begin = lambda *_, optimizer, **__: used.append(
        [optimizer.param_groups[0][name] for name in ("lr", "weight_decay")]
    )
    trainer = Trainer(Model(0), args, train_dataset=data(), callbacks=[watch])
    trainer.train(None if native else CheckpointCallback(run).newest(trainer, **how))
    return used


def cosine_under_lightning(run, rate, steps, **how):
    used = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            used.append(self.optimizers().param_groups[0]["lr"])
            return self.layer(batch).sum()

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), rate)
            scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    lightning.Trainer(
        max_steps=steps, accelerator="cpu", logger=False, enable_checkpointing=False,
        enable_progress_bar=False, callbacks=[tierkeep.lightning.CheckpointCallback(run, **how)],
    ).fit(Module(), torch.utils.data.DataLoader(torch.ones(3, 1)))  # fmt: skip
    return used


@pytest.mark.parametrize("rate", [0.01, 0.002])
@pytest.mark.parametrize(
    ("train", "first"),
    [
        (linear_under_trainer, {}),
        (linear_under_trainer, {"native": True}),
        (cosine_under_lightning, {}),
    ],
    ids=["trainer", "trainer's checkpoint", "lightning"],
)
def test_finished_run_continues_with_a_longer_schedule(
    train, first, rate, tmp_path, ram, caplog, monkeypatch
):
    if first:  # The Trainer's checkpoint does not record the script's settings.
        monkeypatch.setenv("TIERKEEP_APPLY_CHANGES", "1")
    try:
        expected = train(tmp_path / "fresh", rate, 8)
        train(tmp_path / "run", 0.01, 4, **first)
        assert train(tmp_path / "run", rate, 8) == expected[4:]
        train(tmp_path / "run", rate, 8, apply_changes=False)
        assert not [it.message for it in caplog.records if it.name == "tierkeep"]
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
