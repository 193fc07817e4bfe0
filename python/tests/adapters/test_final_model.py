"""Readers get the model that training has ended with, and a start gets that of the last step."""

import copy
import subprocess

import lightning.pytorch as pl
import pytest
import torch
from agents import COMMAND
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


@pytest.mark.parametrize("train", WAYS[1:])
@pytest.mark.parametrize("hook", [copy.deepcopy, lambda model: [halve(model), halve(model)]])
def test_start_without_a_step_keeps_the_final_model_and_warns(train, hook, run, caplog):
    expected = train(run, 3, halve).state_dict()
    train(run, 3, hook)
    torch.testing.assert_close(dict(tierkeep.load(run)["model"]), expected, rtol=0, atol=0)
    assert "ends with another model than the run's final one" in caplog.text


def test_final_model_is_copied_but_is_no_step_of_a_mean_or_a_branch(run):
    expected = WAYS[0](run, 3, halve).state_dict()
    moved, mean = run.with_name("moved"), run.with_name("mean.pt")
    subprocess.run([COMMAND, "restore", run, "--to", moved], check=True)
    torch.testing.assert_close(dict(tierkeep.load(moved)["model"]), expected, rtol=0, atol=0)
    words = [COMMAND, "export", run, "--prefix=model", "--average-last=9", "--to", mean]
    done = subprocess.run(words, capture_output=True, text=True)
    assert "the history of step 3 has fewer" in done.stderr
    keeper = tierkeep.lightning.CheckpointCallback(f"{run}-b", resume_from=run, resume_step=4)
    with pytest.raises(tierkeep.InvalidError, match="is its final model"):
        lightning_trainer(run, 5, keeper).fit(Counter(), rows())
