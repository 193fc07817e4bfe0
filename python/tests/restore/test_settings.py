"""What a person changes between two starts is told where a checkpoint turns it back, and can be
kept; what the training changes is not.
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from torch import nn
from torch.optim import lr_scheduler

import tierkeep

Logged = Callable[[], list[str]]


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> Logged:
    """The lines about settings since the last call."""

    def lines() -> list[str]:
        found = [line for line in caplog.messages if "put back saved settings" in line]
        caplog.clear()
        return found

    return lines


@dataclasses.dataclass
class Config:
    width: int
    name: str


def job(lr: float = 0.1, length: int = 10, **options: Any) -> dict[str, Any]:
    model = nn.Linear(3, 3)
    optimizer = torch.optim.AdamW(model.parameters(), lr=lr)
    warmup = lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2)
    cosine = lr_scheduler.CosineAnnealingLR(optimizer, length)
    args = argparse.Namespace(epochs=3, resume=None, **options)
    return {
        "model": model,
        "optim": optimizer,
        "sched": lr_scheduler.SequentialLR(optimizer, [warmup, cosine], [2]),
        "plateau": lr_scheduler.ReduceLROnPlateau(optimizer),
        "args": vars(args),
        "config": Config(8, "small"),
        "rng": tierkeep.Rng(),
        "progress": {"epoch": 1, "best": 5.0, "history": [], "late": False, "left": 9},
    }


def train(state: dict[str, Any]) -> None:
    state["model"](torch.ones(3)).sum().backward()
    state["optim"].step()
    state["sched"].step()
    state["plateau"].step(1.0)
    progress = state["progress"]
    progress["epoch"] += 1
    progress["best"] /= 2
    progress["history"].append(progress["best"])
    progress["late"] = True
    progress["left"] -= 1


def life(run: Path, state: dict[str, Any], **how: Any) -> dict[str, Any]:
    """One start of a script: three steps, each saved."""
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(state, **how)
        begin = found.step if found else 0
        for step in range(begin + 1, begin + 4):
            train(state)
            ckpt.save(step, state)
    return state


@pytest.mark.slow
def test_ordinary_resumes_are_silent(run: Path, logged: Logged) -> None:
    for _ in range(4):
        life(run, job())
    assert logged() == []


@pytest.mark.slow
def test_changed_learning_rate_applies_once(run: Path, logged: Logged, capsys: Any) -> None:
    life(run, job())
    for _ in range(2):
        state = life(run, job(lr=0.01))
        assert state["sched"].state_dict()["_schedulers"][1]["base_lrs"] == [0.01]
    assert capsys.readouterr().err.count("initial_lr 0.1 -> 0.01") == 1
    assert logged() == []


def test_changed_hyperparameters_are_logged_in_one_line(run: Path, logged: Logged) -> None:
    life(run, job(batch=4, flags=["a"], warm=1, cool=3))
    state = job(batch=8, flags=["b"], warm=2, cool=4)
    state["args"]["epochs"] = 6
    state["config"].width = 16
    life(run, state)
    assert state["args"]["epochs"] == 3
    (line,) = logged()
    for change in ("args/epochs 6 -> 3", "args/batch 8 -> 4", " and 2 more"):
        assert change in line


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), [("hf_a", "hf_b"), (None, "hf_b"), ("hf_a", None)])
def test_a_changed_string_is_logged_without_its_values(run, logged, old, new):
    life(run, job(login=old))
    life(run, job(login=new))
    (line,) = logged()
    assert "args/login" in line and "hf_" not in line


def test_setting_excluded_from_a_restore_keeps_its_current_value_without_a_warning(
    run: Path, logged: Logged
) -> None:
    life(run, job())
    state = job(lr=0.01)
    state["args"]["epochs"] = 6
    keep = ["args/epochs", "optim/param_groups/*/lr"]
    life(run, state, exclude=keep)
    assert state["args"]["epochs"] == 6
    assert state["optim"].param_groups[0]["initial_lr"] == 0.01
    assert state["optim"].state[state["model"].weight]["step"] == 6
    assert logged() == []
    state = job(lr=0.01)
    state["args"]["epochs"] = 6
    life(run, state)
    assert (state["args"]["epochs"], logged()) == (6, [])


SCHEDULES: list[Callable[[Any], Any]] = [
    lambda optimizer: lr_scheduler.StepLR(optimizer, 2),
    lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 9),
    lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 4),
    lambda optimizer: lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], total_steps=9),
    lambda optimizer: lr_scheduler.SequentialLR(
        optimizer,
        [
            lr_scheduler.LinearLR(optimizer, 0.1, total_iters=2),
            lr_scheduler.CosineAnnealingLR(optimizer, 9),
        ],
        [2],
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_scheduler_continues_with_an_excluded_learning_rate(
    run: Path, schedule: Callable[[Any], Any], logged: Logged
) -> None:
    def rates(ckpt: tierkeep.Checkpointer, lr: float, count: int, **how: Any) -> list[float]:
        optimizer = torch.optim.SGD([torch.ones(1)], lr=lr)
        state = {"optim": optimizer, "sched": schedule(optimizer)}
        found = ckpt.restore(state, **how)
        given = []
        for _ in range(count):
            given.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            state["sched"].step()
        if found is None:
            ckpt.save(1, state)
        return given

    with tierkeep.Checkpointer(run) as ckpt:
        rates(ckpt, 0.5, 3)
        then = rates(ckpt, 0.5, 4, read_only=True)
        slow = rates(ckpt, 0.05, 4, read_only=True, exclude=["optim/param_groups/*/lr"])
    assert slow == pytest.approx([lr / 10 for lr in then])
    assert logged() == []


def test_second_restore_logs_no_changed_settings(run: Path, logged: Logged) -> None:
    state = job()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        train(state)
        ckpt.save(1, state)
        for _ in range(3):
            train(state)
        ckpt.restore(state)
        assert state["progress"]["epoch"] == 2
        ckpt.save(2, state)
    life(run, job())
    assert logged() == []


def test_options_missing_from_the_checkpoint_keep_their_script_values(run: Path) -> None:
    def make(is_scheduled: bool) -> dict[str, Any]:
        optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=0.1, momentum=0.9)
        state: dict[str, Any] = {"optim": optimizer}
        if is_scheduled:
            lr_scheduler.OneCycleLR(optimizer, 0.5, total_steps=9)
        return state

    life_of_one(run, make(False))
    state = make(True)
    life_of_one(run, state)
    assert state["optim"].param_groups[0]["max_lr"] == 0.5
    assert state["optim"].param_groups[0]["lr"] == 0.1


def life_of_one(run: Path, state: dict[str, Any]) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(state)
        ckpt.save(found.step + 1 if found else 1, state)


def test_restore_ignores_mismatches_in_excluded_values(run: Path) -> None:
    saved = {"model": nn.Linear(2, 2), "head": nn.Linear(2, 9), "old": torch.ones(1), "x": 1}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(saved)
        ckpt.save(1, saved)
    live = {"model": nn.Linear(2, 2), "head": nn.Linear(2, 5), "new": torch.zeros(1), "x": 2}
    before = fingerprint([live["head"], live["new"], live["model"].bias])
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.InvalidError, match=r"exclude: nothing .* matches haed"):
            ckpt.restore(live, exclude=["haed", "head", "old", "new"])
        ckpt.restore(live, exclude=["head", "old", "new", "model/bias"])
    assert torch.equal(live["model"].weight, saved["model"].weight)
    assert fingerprint([live["head"], live["new"], live["model"].bias]) == before
    assert (list(live), live["x"]) == (["model", "head", "x", "new"], 1)


def test_loaded_state_contains_no_internal_bookkeeping_keys(run: Path) -> None:
    state = life(run, job())
    assert list(tierkeep.load(run)) == list(state)
    live = {"progress": {}}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(live, include=["progress"], read_only=True)
    assert live == {"progress": state["progress"]}
