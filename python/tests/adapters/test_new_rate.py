"""The advice in the warning about a changed learning rate works under the trainers."""

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from test_transformers import Model, data
from transformers import Trainer, TrainingArguments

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


@pytest.mark.parametrize(
    ("train", "call"),
    [(under_trainer, "keeper.newest(trainer, "), (under_accelerate, "keeper.restore(")],
    ids=["trainer", "accelerate"],
)
def test_advice_of_the_warning_keeps_the_new_rate(train, call, tmp_path, ram, caplog):
    def rates(run, **how):
        train(tmp_path / run, 0.01, 2)
        optimizer = train(tmp_path / run, 0.001, 5, **how)
        return [group["lr"] for group in optimizer.param_groups]

    try:
        assert rates("warned") == [0.01, 0.01]
        assert f"{call}rollback_to=STEP)" in caplog.text
        assert rates("advised", rollback_to=2) == [0.001, 0.001]
        restarted = train(tmp_path / "advised", 0.001, 6, rollback_to=2)
        assert [group["lr"] for group in restarted.param_groups] == [0.001, 0.001]
        assert rates("excluded", exclude=["optimizer/param_groups/*/lr"]) == [0.001, 0.001]
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
