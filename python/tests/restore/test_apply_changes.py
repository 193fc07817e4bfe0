"""`apply_changes`: a run continues with the script's new settings of optimizers and schedulers."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as lrs

import tierkeep
from tierkeep._base._advice import WayIn
from tierkeep._job.parts import parts_of
from tierkeep._state import _script

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")

Make = Callable[[Any], Any]


def job(lr: Any = 0.1, *schedules: Make, **options: Any) -> dict[str, Any]:
    model = torch.nn.Linear(1, 1)
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": lr / 2}]
    optimizer = torch.optim.AdamW(groups, lr, **options)
    schedulers = [make(optimizer) for make in schedules]
    return {"model": model, "optimizer": optimizer, "schedulers": schedulers}


def train(state: dict[str, Any]) -> list[float]:
    """One step. Returns the rates and momentums that it has used."""
    groups = state["optimizer"].param_groups
    used = [float(value) for group in groups for value in (group["lr"], *group["betas"])]
    state["optimizer"].step()
    for scheduler in state["schedulers"]:
        scheduler.step(*[1.0] * isinstance(scheduler, lrs.ReduceLROnPlateau))
    return used


def start(run: Path, state: dict[str, Any], total: int, **how: Any) -> list[list[float]]:
    with tierkeep.Checkpointer(run, every=1000) as ckpt:
        return [train(state) for _ in ckpt.loop(state, total, **how)]


def rates(used: list[list[float]]) -> Any:
    return pytest.approx([row[0] for row in used])


def cosine(length: int) -> Make:
    return lambda optimizer: lrs.CosineAnnealingLR(optimizer, length)


def plateau(patience: int) -> Make:
    return lambda optimizer: lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)


def schedule(kind: int, draw: random.Random) -> Make:
    n = draw.randint(2, 9)
    long = draw.randint(20, 40)
    x = draw.choice([0.3, 0.5, 0.9])

    def warm_up(o: Any) -> Any:
        return lrs.LinearLR(o, x, total_iters=n)

    kinds: list[Make] = [
        lambda o: lrs.StepLR(o, n, x),
        lambda o: lrs.MultiStepLR(o, [n, long // 3]),
        lambda o: lrs.ConstantLR(o, x, n),
        warm_up,
        lambda o: lrs.ExponentialLR(o, x),
        lambda o: lrs.PolynomialLR(o, n, x),
        lambda o: lrs.CosineAnnealingLR(o, n, x / 1000),
        lambda o: lrs.CosineAnnealingWarmRestarts(o, n, 2),
        lambda o: lrs.CyclicLR(o, o.defaults["lr"], 1 + x, n),
        lambda o: lrs.OneCycleLR(o, o.defaults["lr"], long, max_momentum=0.9 + x / 20),
        lambda o: lrs.LambdaLR(o, lambda step: min(step / n, (long - step) / long)),
        lambda o: lrs.SequentialLR(o, [warm_up(o), lrs.CosineAnnealingLR(o, long)], [n]),
        lambda o: lrs.SequentialLR(o, [warm_up(o), lrs.LambdaLR(o, lambda s: s / long)], [n]),
        lambda o: lrs.ChainedScheduler([warm_up(o), lrs.CosineAnnealingLR(o, long)]),
        lambda o: torch.optim.swa_utils.SWALR(o, x / 100, long),
    ]
    return kinds[kind % len(kinds)]


@pytest.mark.sample(15)
@pytest.mark.parametrize("seed", range(60))
def test_rates_equal_those_of_a_fresh_run_of_the_new_script(run, seed, caplog, capsys):
    draw = random.Random(seed)
    old = schedule(seed, draw)
    new = schedule(seed, draw)
    lr = draw.choice([0.1, 0.03])
    at = draw.randint(1, 12)
    fresh = job(lr, new)
    expected = [train(fresh) for _ in range(at + 6)]
    if "anneal_func" in fresh["schedulers"][0].state_dict():
        pytest.skip("this torch puts a function into the state of SWALR")

    start(run, job(0.1, old), at)
    # Only True notices another function of a LambdaLR.
    applies = True if seed % 15 in (10, 12) else None
    with tierkeep.Checkpointer(run) as ckpt:  # It ends before its first save.
        ckpt.restore(job(lr, new), apply_changes=applies)
    used = start(run, job(lr, new), at + 2, apply_changes=applies)
    capsys.readouterr()
    used += start(run, job(lr, new), at + 4, apply_changes=True)
    used += start(run, job(lr, new), at + 6)
    assert used == expected[at:]
    assert "applied" not in capsys.readouterr().err
    assert caplog.messages == []


def test_edit_that_was_turned_off_applies_also_after_more_saves(run, caplog, capsys):
    def script(milestone: int) -> dict[str, Any]:
        return job(0.1, lambda optimizer: lrs.MultiStepLR(optimizer, [milestone]))

    start(run, script(2), 3)
    assert rates(start(run, script(9), 4, apply_changes=False)) == [0.01]
    assert "saved settings are back: schedulers/0/milestones [9] -> [2]" in capsys.readouterr().err
    assert rates(start(run, script(9), 5)) == [0.1]
    assert caplog.messages == []
    assert (
        "tierkeep: applied your changed settings: schedulers/0/milestones [2] -> [9]. The learning "
        "rate of optimizer changes from 0.01 to 0.1\n"
    ) in capsys.readouterr().err


def test_rate_that_training_lowers_after_the_change_is_not_reset(run, caplog):
    assert rates(start(run, job(0.1, plateau(1)), 4)) == [0.1, 0.1, 0.1, 0.05]
    assert rates(start(run, job(0.2, plateau(1)), 6)) == [0.2, 0.1]
    assert rates(start(run, job(0.2, plateau(1)), 7)) == [0.1]
    assert rates(start(run, job(0.2, plateau(5)), 10)) == [0.05] * 3
    assert rates(start(run, job(0.2, plateau(5)), 11, apply_changes=False)) == [0.05]
    assert "put back" not in caplog.text
    assert rates(start(run, job(0.4, plateau(5)), 12, apply_changes=False)) == [0.05]


def test_new_schedule_keeps_the_reductions_of_a_metric_driven_scheduler(run):
    fresh = job(0.2, cosine(20), plateau(1))
    expected = [train(fresh)[0] for _ in range(9)]
    start(run, job(0.1, cosine(10), plateau(1)), 6)
    used = start(run, job(0.2, cosine(20), plateau(1)), 9, apply_changes=True)
    assert rates(used) == expected[6:]


def test_other_option_leaves_a_rate_that_the_script_has_set_in_training(run):
    state = job(0.1, cosine(9))
    with tierkeep.Checkpointer(run) as ckpt:
        for _ in ckpt.loop(state, 2):
            train(state)
            state["optimizer"].param_groups[0]["lr"] = 0.007
    used = start(run, job(0.1, cosine(9), betas=(0.9, 0.5)), 3, apply_changes=True)
    assert used[0][:3] == [0.007, 0.9, 0.5]


def test_rate_in_a_tensor(run):
    fresh = job(torch.tensor(0.2), cosine(8))
    expected = [train(fresh) for _ in range(6)]
    start(run, job(torch.tensor(0.1), cosine(4)), 4)
    assert start(run, job(torch.tensor(0.2), cosine(8)), 6, apply_changes=True) == expected[4:]


def test_rollback_and_second_restore_follow_the_new_schedule(run):
    fresh = job(0.2, cosine(8))
    expected = [train(fresh) for _ in range(4)]
    state = job(0.1, cosine(4))
    with tierkeep.Checkpointer(run, every=2, keep_every=2) as ckpt:
        for _ in ckpt.loop(state, 4):
            train(state)
    state = job(0.2, cosine(8))
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": state["model"]}, include=["model"], read_only=True)
        for _ in range(2):
            ckpt.restore(state, rollback_to=2, apply_changes=True)
            assert [train(state), train(state)] == expected[2:]


def test_checkpoint_without_a_record(run, monkeypatch, capsys):
    fresh = job(0.2, cosine(8))
    expected = [train(fresh) for _ in range(6)]
    with monkeypatch.context() as patch:
        patch.setattr(_script.Script, "beside", lambda _, state: state)
        start(run, job(0.1, cosine(4)), 4)
    state = job(0.2, cosine(8), weight_decay=0.5)
    assert start(run, state, 6, apply_changes=True) == expected[4:]
    line = capsys.readouterr().err
    assert "does not record" in line and "'optimizer/param_groups/0/weight_decay'" in line


def test_schedule_that_ends_before_the_saved_step_is_an_error(run):
    start(run, job(0.1, lambda optimizer: lrs.OneCycleLR(optimizer, 0.1, 20)), 10)
    state = job(0.1, lambda optimizer: lrs.OneCycleLR(optimizer, 0.1, 5))
    with pytest.raises(tierkeep.InvalidError, match="schedulers/0 cannot reach its saved step 10"):
        start(run, state, 12, apply_changes=True)


@pytest.mark.parametrize("applies", [None, True])
def test_schedulers_at_different_steps_keep_their_schedule_with_a_warning(run, applies, caplog):
    state = job(0.1, cosine(4), cosine(4))
    with tierkeep.Checkpointer(run) as ckpt:
        for _ in ckpt.loop(state, 2):
            state["schedulers"][0].step()
    state = job(0.1, cosine(8), cosine(4))
    start(run, state, 2, apply_changes=applies)
    assert state["schedulers"][0].T_max == 4
    (line,) = caplog.messages
    assert "SequentialLR" in line and "apply_changes=True" not in line


def test_new_rate_reaches_a_scheduler_that_is_created_after_the_restore(run):
    def first_rate(lr: float, total: int) -> float:
        state = job(lr)
        with tierkeep.Checkpointer(run) as ckpt:
            loop = ckpt.loop(state, total)
            scheduler = lrs.LambdaLR(state["optimizer"], lambda step: 0.5**step, loop.start - 1)
            used = [train(state | {"schedulers": [scheduler]}) for _ in loop]
        return used[0][0]

    first_rate(1.0, 2)
    assert first_rate(8.0, 3) == 2.0


def test_function_of_the_step_is_not_called_for_each_earlier_step(run):
    def script(length: int) -> dict[str, Any]:
        return job(0.1, lambda optimizer: lrs.LambdaLR(optimizer, lambda step: 1 - step / length))

    state = script(10**9)
    with tierkeep.Checkpointer(run) as ckpt:
        for _ in ckpt.loop(state, 1):
            state["schedulers"][0].last_epoch = 10**9 - 1
            train(state)
    began = time.monotonic()
    assert rates(start(run, script(2 * 10**9), 2, apply_changes=True)) == [0.05]
    assert time.monotonic() - began < 60


def test_advice_under_tierkeep_run_names_the_flag(run, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(_script.Script, "beside", lambda _, state: state)
        start(run, job(0.1, cosine(4)), 1)
    with tierkeep.Checkpointer(run) as ckpt:
        parts_of(ckpt).session.advisor.way_in = WayIn.ATTACHED
        ckpt.restore(job(0.2, cosine(4)))
    advice = "`tierkeep run --apply-changes`, or set TIERKEEP_APPLY_CHANGES=1"
    assert advice in capsys.readouterr().err


def test_option_that_changes_the_optimizers_tensors_is_reported_as_not_covered(run, caplog):
    start(run, job(), 1)
    start(run, job(amsgrad=True), 2, apply_changes=True)
    assert "that you have changed: optimizer/param_groups/0/amsgrad" in caplog.text
    assert "exclude=['optimizer']) for one start" in caplog.text
    start(run, job(amsgrad=True), 3, exclude=["optimizer"], apply_changes=True)
    caplog.clear()
    start(run, job(amsgrad=True), 4, apply_changes=True)
    assert caplog.messages == []
