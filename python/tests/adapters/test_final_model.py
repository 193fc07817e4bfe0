"""Readers get the model that training has ended with, and a start gets that of the last step."""

import copy

import lightning.pytorch as pl
import pytest
import torch
from test_second_experiment import Counter, lightning_trainer, new_accelerator, rows  # noqa: F401
from test_transformers import Model, data
from transformers import Trainer, TrainerCallback, TrainingArguments

import tierkeep.lightning
import tierkeep.transformers

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


def halve(model):
    for param in model.parameters():
        param.data /= 2


def free(model):
    for param in model.parameters():
        param.data = torch.empty(0)


def under_lightning(hook_name):
    def train(run, steps, hook, is_plain=False):
        model = Counter()
        ending = type("Ending", (pl.Callback,), {hook_name: lambda *_: hook(model)})()
        keepers = [] if is_plain else [tierkeep.lightning.CheckpointCallback(run)]
        lightning_trainer(run, steps, *keepers, ending).fit(model, rows())
        return model

    return train


def under_trainer(run, steps, hook, is_plain=False):
    args = TrainingArguments(
        f"{run}-out", max_steps=steps, lr_scheduler_type="constant", save_strategy="no",
        use_cpu=True, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    model = Model(0)
    ending = type("Ending", (TrainerCallback,), {"on_train_end": lambda *_, **__: hook(model)})()
    keepers = [] if is_plain else [tierkeep.transformers.CheckpointCallback(run)]
    trainer = Trainer(model, args, train_dataset=data(0), callbacks=[*keepers, ending])
    trainer.train(keepers[0].newest(trainer) if keepers else None)
    return model


WAYS = [under_lightning("on_train_end"), under_lightning("on_fit_end"), under_trainer]


@pytest.mark.parametrize("train", WAYS)
def test_run_has_the_model_from_after_the_last_hook_at_each_start(train, run, caplog):
    for steps in (3, 3, 4):
        expected = train(run, steps, halve, is_plain=True).state_dict()
        torch.testing.assert_close(train(run, steps, halve).state_dict(), expected, rtol=0, atol=0)
        torch.testing.assert_close(dict(tierkeep.load(run)["model"]), expected, rtol=0, atol=0)
    assert [one.message for one in caplog.records if one.name == "tierkeep"] == []


@pytest.mark.parametrize("train", WAYS[1:])
@pytest.mark.parametrize("hook", [copy.deepcopy, free])
def test_hook_that_keeps_or_frees_the_model_adds_no_step(train, hook, run):
    train(run, 3, hook)
    assert tierkeep.latest_step(run) == 3
