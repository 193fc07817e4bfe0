"""The first save warns of objects that train and are not in the state."""

from __future__ import annotations

import random
import types
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._run.checks import missing as _missing
from tierkeep._state import _variables

Log = pytest.LogCaptureFixture
State = dict[str, Any]


def train(
    run: Path, select: Callable[[State], State], restores: bool = True, **options: Any
) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Dropout())
    optimizer = torch.optim.Adam(model.parameters())
    job = types.SimpleNamespace(scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 1))
    scaler, noise = torch.amp.GradScaler("cpu"), np.random.default_rng(0)
    loader = StatefulDataLoader(torch.ones(3, 2))

    def state() -> State:
        objects = {"model": model, "optimizer": optimizer, "scaler": scaler, "loader": loader}
        return select({**objects, **vars(job), "noise": noise, "rng": tierkeep.Rng()})

    with tierkeep.Checkpointer(run, **options) as ckpt:
        if restores:
            ckpt.restore(state())
        for step, rows in enumerate(loader, 1):
            scaler.scale(model(rows).sum() * noise.random() * random.random()).backward()
            scaler.step(optimizer)
            scaler.update()
            ckpt.step(step, state())


def warnings(caplog: Log) -> list[str]:
    assert "missing state failed" not in caplog.text
    return [message for message in caplog.messages if "check_state" in message]


@pytest.fixture(autouse=True)
def isolated(caplog: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_missing, "_checks", weakref.WeakSet())  # Other tests leave runs open.
    caplog.set_level("DEBUG", "tierkeep")


@pytest.mark.slow
@pytest.mark.sample(6)
@pytest.mark.parametrize("restores", [True, False])
@pytest.mark.parametrize(
    ("key", "what", "value"),
    [
        ("optimizer", "the optimizer `optimizer` (Adam)", "optimizer"),
        ("scheduler", "the scheduler `job.scheduler` (StepLR)", "job.scheduler"),
        ("scaler", "the gradient scaler `scaler` (GradScaler)", "scaler"),
        ("loader", "the data loader `loader` (StatefulDataLoader)", "loader"),
        ("noise", "the random number generator `noise` (Generator)", "noise"),
        ("rng", "the random state of Python's random, torch", "tierkeep.Rng()"),
    ],
)
def test_one_warning_names_the_object_and_the_fix(
    key: str, what: str, value: str, restores: bool, run: Path, caplog: Log
) -> None:
    train(run, lambda state: {k: v for k, v in state.items() if k != key}, restores)
    [warning] = warnings(caplog)
    assert f"step 1 lacks {what}, so" in warning and f'Add "{key}": {value} to' in warning


class Bundle:
    def __init__(self, parts: State) -> None:
        self.parts = parts

    def state_dict(self) -> State:
        return self.parts

    def load_state_dict(self, state: State) -> None:
        raise NotImplementedError


def copies(state: State) -> State:
    generators = [state.pop("noise").bit_generator.state, torch.get_rng_state()]
    return {"all": [*generators, *(v.state_dict() for k, v in state.items() if k != "rng")]}


@pytest.mark.parametrize("select", [dict, copies, lambda state: {"all": Bundle(state)}])
def test_complete_state_has_no_warning(select: Any, run: Path, caplog: Log) -> None:
    train(run, select, restores=False)
    assert not warnings(caplog)


def test_scheduler_inside_a_saved_scheduler_is_not_missed(run: Path, caplog: Log) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    warmup = torch.optim.lr_scheduler.LinearLR(optimizer)
    vars(warmup)["after"] = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    state = {"model": model, "optimizer": optimizer, "warmup": warmup}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)
    assert not warnings(caplog)


class Agent(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.optimizers = [torch.optim.Adam(self.parameters())]
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizers[0], 1)


@pytest.mark.parametrize("is_complete", [False, True])
def test_optimizer_in_an_attribute_of_the_model_is_found(is_complete, run, caplog):
    agent = Agent()
    state = {"model": agent}
    if is_complete:
        state |= {"optim": agent.optimizers, "sched": agent.scheduler}
    with tierkeep.Checkpointer(run) as ckpt:
        for _ in ckpt.loop(state, 2):
            agent(torch.ones(2)).sum().backward()
            agent.optimizers[0].step()
            agent.scheduler.step()
    text = "".join(warnings(caplog))
    assert ["`agent.optimizers[0]`" in text, "`agent.scheduler`" in text] == [not is_complete] * 2


def test_objects_without_progress_are_not_missed(run: Path, caplog: Log) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    validation = StatefulDataLoader(torch.ones(2, 2))
    _unused = torch.amp.GradScaler(enabled=False), torch.Generator(), list(validation)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model})
        for rows in torch.utils.data.DataLoader(torch.ones(1, 2)):
            model(rows).sum().backward()
            optimizer.step()
            ckpt.save(1, {"model": model})
    assert not warnings(caplog)


@pytest.mark.parametrize("use", ["none", "shuffle", "dropout"])
def test_epochs_of_a_loader_alone_need_no_random_state(use: str, run: Path, caplog: Log) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Dropout(0.5 * (use == "dropout")))
    loader = torch.utils.data.DataLoader(torch.ones(4, 2), shuffle=use == "shuffle")
    validation = torch.utils.data.DataLoader(torch.ones(2, 2))
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model})
        for rows in [*loader, *validation, *loader, *validation]:
            model(rows)
        ckpt.save(8, {"model": model})
    assert len(warnings(caplog)) == (use != "none")


def test_optimizer_that_steps_after_the_first_save_is_missed_then(run: Path, caplog: Log) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.Adam(model.parameters())
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model})
        for step in range(1, 10):
            model(torch.ones(2)).sum().backward()
            if step > 2:
                optimizer.step()
            ckpt.step(step, {"model": model})
    [warning] = warnings(caplog)
    assert "step 4 lacks the optimizer `optimizer` (Adam), so" in warning


def test_scheduler_that_steps_after_the_first_save_is_missed_then(run, caplog):
    schedule = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.ones(1)]), 1)
    with tierkeep.Checkpointer(run) as ckpt:
        for step in ckpt.loop({"w": torch.ones(1)}, 4):
            if step == 3:
                schedule.step()
    [warning] = warnings(caplog)
    assert "step 4 lacks the scheduler `schedule`" in warning


class Rows:
    state_dict = load_state_dict = __iter__ = None

    def __init__(self, batch_size):
        self.batch_size = batch_size


def test_new_loader_at_the_address_of_a_freed_one_has_not_moved(run, caplog):
    loaders = [Rows(1) for _ in range(30)]
    addresses = set(map(id, loaders))
    with tierkeep.Checkpointer(run) as ckpt:
        loaders.clear()
        many = [Rows(2) for _ in range(3000)]
        loaders += (one for one in many if id(one) in addresses)
        ckpt.save(1, {"x": 1})
    assert loaders and not warnings(caplog)


def test_second_run_for_the_best_weights_has_no_warning(run: Path, caplog: Log) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.Adam(model.parameters())
    with tierkeep.Checkpointer(run) as ckpt, tierkeep.Checkpointer(f"{run}-best") as best:
        ckpt.restore({"model": model, "optimizer": optimizer, "rng": tierkeep.Rng()})
        model(torch.randn(2)).sum().backward()
        optimizer.step()
        best.save(1, {"model": model})
    assert not warnings(caplog)


def test_warning_can_be_turned_off(run: Path, caplog: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    train(run, lambda state: {"model": state["model"]}, check_state=False)
    monkeypatch.setenv("TIERKEEP_CHECK_STATE", "0")
    train(run, lambda state: {"model": state["model"]}, fresh=True)
    assert not warnings(caplog)


def test_failure_of_the_check_does_not_fail_a_save(run, monkeypatch, failed_checks):
    monkeypatch.setattr(_variables, "training_objects", lambda: 1 / 0)
    train(run, dict)
    assert tierkeep.latest_step(run) == 3
    assert "ZeroDivisionError" in failed_checks[0]
    failed_checks.clear()


def test_check_keeps_no_variable_alive(run: Path) -> None:
    activations = torch.ones(2)
    reference = weakref.ref(activations)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"step": 1})
        del activations
        assert reference() is None
