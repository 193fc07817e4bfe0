"""A start trains what its script asks for, or fails, and the same command can always restart."""

from __future__ import annotations

import os
import random
import shutil
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from seeds import SEED
from torch.optim import lr_scheduler as lrs

import tierkeep
from tierkeep._state import _script

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def sgd(lr: float = 1.0) -> dict[str, Any]:
    model = torch.nn.ParameterDict({"w": torch.zeros(1, dtype=torch.float64)})
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr)}


def step(state: dict[str, Any]) -> None:
    """Adds the learning rate to the weight."""
    state["model"]["w"].grad = -torch.ones(1, dtype=torch.float64)
    state["optimizer"].step()


def start(run: Path, state: dict[str, Any], total: int, **options: Any) -> float:
    how = {"rollback_to": options.pop("rollback_to", None)}
    with tierkeep.Checkpointer(run, **options) as ckpt:
        for _ in ckpt.loop(state, total, **how):
            step(state)
    return state["model"]["w"].item()


def test_starts_follow_a_model_of_edits(run, caplog):
    """Training halves the rate after each step, which must never count as an edit."""
    draw = random.Random(SEED)
    total = reached = 2
    built, rate, weight = 1.0, 0.25, 1.5

    def train(lr: float, applies: bool | None) -> float:
        state = sgd(lr)
        with tierkeep.Checkpointer(run) as ckpt:
            for _ in ckpt.loop(state, total, apply_changes=applies):
                step(state)
                state["optimizer"].param_groups[0]["lr"] /= 2
        return state["model"]["w"].item()

    assert train(built, None) == weight
    for _ in range(16):
        lr, applies = draw.choice([built, built, 3.0, 5.0, 7.0]), draw.choice([None, None, False])
        total += draw.choice([0, 1, 2])
        is_edit = lr != built and applies is None
        if is_edit and total == reached:
            with pytest.raises(tierkeep.MismatchError, match=f"lr {built} -> {lr}. No step is"):
                train(lr, applies)
            continue
        if is_edit:
            built = rate = lr
        for _ in range(total - reached):
            weight, rate = weight + rate, rate / 2
        reached = total
        assert train(lr, applies) == weight
    assert caplog.messages == []


@pytest.mark.parametrize("has_record", [True, False])
def test_what_training_changes_is_no_edit(run, has_record, monkeypatch, caplog):
    """The function of the schedule reads more than the step, and training resets its base."""

    def train(run: Path, total: int) -> float:
        state = sgd() | {"progress": {"factor": 1.0}}
        state["scheduler"] = lrs.LambdaLR(state["optimizer"], lambda _: state["progress"]["factor"])
        with tierkeep.Checkpointer(run) as ckpt:
            for _ in ckpt.loop(state, total):
                step(state)
                state["scheduler"].step()
                state["progress"]["factor"] /= 2
                state["optimizer"].param_groups[0]["initial_lr"] *= 3
        return state["model"]["w"].item()

    with monkeypatch.context() as patch:
        if not has_record:
            patch.setattr(_script.Script, "beside", lambda _, state: state)
        train(run / "resumed", 2)
    train(run / "resumed", 4)
    assert train(run / "resumed", 6) == train(run / "plain", 6)
    assert caplog.messages == []


def test_finished_run_fails_for_each_recorded_difference(run, tmp_path):
    def train(total=2, kind=torch.optim.SGD, base=1.0, batch=2, accumulate=1):
        model = sgd()["model"]
        torch.save({"w": torch.full([1], base, dtype=torch.float64)}, source := tmp_path / "w.pt")
        if base == 0:
            source.unlink()
        state = {"model": model, "optimizer": kind(model.parameters(), 1.0)}
        data = torch.utils.data.DataLoader(range(64), batch)
        with tierkeep.Checkpointer(run, init_from=source) as ckpt:
            for _ in ckpt.loop(state, total, data=data, accumulate=accumulate):
                step(state)
        return model["w"].item()

    assert [train(), train(), train(base=0), train(batch=1, accumulate=2)] == [3] * 4
    for edit, name in [
        ({"kind": torch.optim.Adam}, "class of optimizer SGD -> Adam"),
        ({"base": 2.0}, "content of init_from"),
        ({"batch": 4}, "batch size 2 -> 4"),
    ]:
        with pytest.raises(tierkeep.MismatchError, match=name):
            train(**edit)
    assert [train(3, batch=4, base=2.0), train(3, batch=4, base=2.0)] == [4, 4]


def test_optimizer_that_training_replaces_is_no_edit(run):
    def train(run: Path, total: int) -> float:
        state = sgd(4.0 if (tierkeep.latest_step(run) or 0) >= 2 else 1.0)
        with tierkeep.Checkpointer(run) as ckpt:
            for number in ckpt.loop(state, total):
                step(state)
                state["optimizer"].param_groups[0]["lr"] /= 2
                if number == 2:
                    state["optimizer"] = torch.optim.SGD(state["model"].parameters(), 4.0)
        return state["model"]["w"].item()

    train(run / "resumed", 3)
    assert train(run / "resumed", 5) == train(run / "plain", 5)


def test_script_with_stages_restarts_but_a_shorter_experiment_fails(run):
    for _ in range(2):
        start(run, sgd(1.0), 2)
        assert start(run, sgd(0.25), 4) == 2.5
    with pytest.raises(tierkeep.MismatchError, match="No step is left"):
        start(run, sgd(0.5), 3)
    assert start(run, sgd(0.5), 4, check_state=False) == 2.5


def test_settings_that_follow_the_hardware(run, monkeypatch, caplog):
    def train(devices: int, total: int, **how: Any) -> Any:
        monkeypatch.setattr(
            "tierkeep._state.torch._tuning.Tuning.device", lambda _: f"{devices} GPUs"
        )
        state = sgd(1.0 * devices)
        state["scheduler"] = lrs.OneCycleLR(state["optimizer"], 1.0 * devices, 16 // devices)
        with tierkeep.Checkpointer(run) as ckpt:
            for _ in ckpt.loop(state, total, **how):
                step(state)
                state["scheduler"].step()
        return state["scheduler"].total_steps

    train(1, 10)
    assert train(2, 10) == 16
    assert "The job has other hardware now" in caplog.text
    assert train(2, 12) == train(2, 12) == 16
    with pytest.raises(tierkeep.InvalidError, match="cannot reach its saved step"):
        train(2, 13, apply_changes=True)


@pytest.mark.parametrize("value", [1e-4, 1.0, 2, {"lr": 1e-4}, ["lr"], "lr"])
def test_apply_changes_takes_no_setting(run, value):
    refused = pytest.raises(tierkeep.InvalidError, match="must be True or False")
    with tierkeep.Checkpointer(run) as ckpt, refused:
        ckpt.restore(sgd(), apply_changes=value)


@pytest.mark.parametrize("spell", [float, str, lambda number: f"{number}.0"])
def test_integers_in_any_spelling(run, spell):
    numbers = {"every": 2, "keep_last": 3, "rank": 0, "world_size": 1}
    options = {name: spell(number) for name, number in numbers.items()}
    with tierkeep.Checkpointer(run, ranks=[spell(0)], **options) as ckpt:
        assert len(list(ckpt.loop({"a": 0}, data=[1, 2], epochs=spell(3)))) == 6
        ckpt.save(spell(7), {"a": 7})
        ckpt.pin(spell(7))
        with pytest.raises(tierkeep.InvalidError, match=r"epochs = .*: must be a whole number"):
            ckpt.loop({"a": 0}, data=[1, 2], epochs=spell(2.5))
    assert tierkeep.load(run, step=spell(7)) == {"a": 7}


def write(path: Path, number: int, weight: float) -> Path:
    """A checkpoint of `torch.save`, which is dated back."""
    state = sgd()
    state["model"]["w"].data += weight
    path.parent.mkdir(exist_ok=True)
    torch.save({name: one.state_dict() for name, one in state.items()} | {"step": number}, path)
    os.utime(path, (1e9 + number,) * 2)
    return path


@pytest.mark.parametrize("option", ["init_from", "resume_from"])
def test_newly_named_source_is_not_ignored(run, tmp_path, option, caplog):
    first, second = (
        write(tmp_path / name / "old.pt", 0, 100.0 * len(name)) for name in ("a", "bb")
    )
    assert start(run, sgd(), 2, **{option: first}) == 102
    assert start(run, sgd(), 3) == 103
    moved = shutil.move(first.parent, tmp_path / "moved") / "old.pt"
    assert start(run, sgd(), 4, **{option: first}) == 104
    assert start(run, sgd(), 5, **{option: moved}) == 105
    assert caplog.messages == []
    with pytest.raises(tierkeep.InvalidError, match=f"would not load {option}.*rollback_to=0"):
        start(run, sgd(), 6, **{option: second})
    for total in (1, 2):
        assert start(run, sgd(), total, rollback_to=0, **{option: second}) == 200 + total


def test_script_may_pass_its_newest_file_as_resume_from(run, tmp_path, caplog):
    folder = tmp_path / "own"
    for total in (2, 4, 6):
        state = sgd()
        newest = max(folder.glob("*.pt"), default=None)
        with tierkeep.Checkpointer(run, resume_from=newest) as ckpt:
            for number in ckpt.loop(state, total):
                step(state)
                os.utime(write(folder / f"step-{number}.pt", number, number), (time.time(),) * 2)
    assert (state["model"]["w"].item(), caplog.messages) == (6, [])
    with pytest.raises(tierkeep.InvalidError, match="would not load resume_from"):
        start(run, sgd(), 8, resume_from=folder / "step-3.pt")


def halving(step: int) -> float:
    return 0.5**step


def constant(step: int) -> float:
    return 1.0


SCHEDULES = {
    "cosine": lambda optimizer: lrs.CosineAnnealingLR(optimizer, 4),
    "linear": lambda optimizer: lrs.LinearLR(optimizer, 1.0, 0.1, 20),
    "steps": lambda optimizer: lrs.StepLR(optimizer, 1, 0.5),
    "halving": lambda optimizer: lrs.LambdaLR(optimizer, halving),
    "constant": lambda optimizer: lrs.LambdaLR(optimizer, constant),
}


@pytest.mark.parametrize(
    ("old", "new"), [("cosine", "linear"), ("steps", "cosine"), ("halving", "constant")]
)
def test_another_kind_of_schedule_gives_the_rates_of_a_new_run(run, old, new):
    def rates(name: str, steps: Any) -> list[float]:
        state, found = sgd(), []
        state["scheduler"] = SCHEDULES[name](state["optimizer"])
        for _ in steps(state):
            found.append(state["optimizer"].param_groups[0]["lr"])
            step(state)
            state["scheduler"].step()
        return found

    def resumed(name: str, total: int) -> list[float]:
        with tierkeep.Checkpointer(run) as ckpt:
            return rates(name, lambda state: ckpt.loop(state, total))

    resumed(old, 4)
    with pytest.raises(tierkeep.MismatchError, match="No step is left"):
        resumed(new, 4)
    assert resumed(new, 6) + resumed(new, 8) == rates(new, lambda _: range(8))[4:]
