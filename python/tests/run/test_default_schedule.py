"""A script that sets no schedule, and calls `step` in a loop of its own."""

from __future__ import annotations

import gc
import logging
import random

import numpy as np
import pytest
import torch
from processes import ended, start
from same import same
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._run._policy import chosen_every

pytestmark = pytest.mark.usefixtures("default_schedule")


def new_state():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 40), torch.nn.BatchNorm1d(40))
    return {"model": model, "optim": torch.optim.AdamW(model.parameters())}


def backward(state, step):
    batch = torch.randn(5, 3, generator=torch.Generator().manual_seed(step))
    state["model"](batch).pow(3).sum().backward()


def train(state, step):
    backward(state, step)
    state["optim"].step()
    state["optim"].zero_grad()


def train_until_unsaved(ckpt, state):
    """Returns the last step, at which no save was due."""
    ckpt.restore(state)
    for step in range(1, 100_000):
        train(state, step)
        if ckpt.step(step, state) is None and step > 3:
            return step
    raise AssertionError("every step was saved")


def swap_in_an_average(state):
    for parameter in state["model"].parameters():
        parameter.data.mul_(0.5)


def evaluate(state):
    with torch.no_grad():
        state["model"].eval()(torch.ones(2, 3))


#: What a script does between its last step and `close`.
ENDINGS = {
    "nothing": lambda state: None,
    "an evaluation": evaluate,
    "averaged weights": swap_in_an_average,
    "freed moments": lambda state: state["optim"].state.clear(),
    "half a step": lambda state: backward(state, 0),
    "an update": lambda state: train(state, 0),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("closes", "every"), [(True, None), (False, None), (True, 3)])
def test_longer_run_equals_a_plain_script_whatever_followed_the_loop(
    run, caplog, ending, closes, every
):
    ckpt, state = tierkeep.Checkpointer(run, every=every), new_state()
    last = train_until_unsaved(ckpt, state)
    ENDINGS[ending](state)
    if closes:
        ckpt.close()
    del ckpt
    gc.collect()
    assert not [one.message for one in caplog.records if one.levelno >= logging.WARNING]
    assert tierkeep.latest_step(run) == last
    assert same(tierkeep.load(run)["model"], state["model"].state_dict())

    state, plain = new_state(), new_state()
    with tierkeep.Checkpointer(run) as ckpt:
        resumed = ckpt.restore(state).step
    assert resumed < last
    for step in range(1, last + 3):
        train(plain, step)
        if step > resumed:
            train(state, step)
    assert same(state["model"].state_dict(), plain["model"].state_dict())


@pytest.mark.parametrize("end", ["ckpt.close()", "pass", "atexit.register(ckpt.close)"])
def test_job_fails_if_its_last_step_cannot_be_stored(run, end):
    script = """
        import atexit, datetime, sys, tierkeep
        ckpt, state = tierkeep.Checkpointer(sys.argv[1], every=2, disk_every=100), {"at": None}
        for step in (1, 2, 3):
            ckpt.step(step, state)
        state["at"] = datetime.datetime.now()
        exec(sys.argv[2])
    """
    code, _, log = ended(*start(1, script, run, end))
    assert code == 1
    assert "the last step, 3, could not be stored at the close" in log
    assert [(info.step, "disk" in info.tiers) for info in tierkeep.steps(run)] == [(2, True)]


@pytest.mark.parametrize("end", ["sys.exit(3)", "atexit.register(ckpt.close); 1 / 0"])
def test_script_that_fails_without_closing_stores_no_last_step(run, end):
    script = """
        import atexit, sys, tierkeep
        ckpt = tierkeep.Checkpointer(sys.argv[1], every=2)
        ckpt.restore({})
        for step in (1, 2, 3):
            ckpt.step(step, {})
        exec(sys.argv[2])
    """
    assert ended(*start(1, script, run, end))[0] in (1, 3)
    assert tierkeep.latest_step(run) == 2


@pytest.mark.parametrize("is_earlier", [False, True])
def test_close_during_an_exception_keeps_the_saves_and_adds_none(run, is_earlier):
    """`is_earlier`: the whole job runs in the `except` block of a first try."""

    def opened():
        ckpt = tierkeep.Checkpointer(run, every=2, disk_every=100)
        for step in (1, 2, 3):
            ckpt.step(step, {"step": step})
        return ckpt

    ckpt = None if is_earlier else opened()
    try:
        raise MemoryError
    except MemoryError:
        (ckpt or opened()).close()
    on_disk = [info.step for info in tierkeep.steps(run) if "disk" in info.tiers]
    assert on_disk == [2, 3][: 1 + is_earlier]


def test_close_does_not_store_a_step_that_a_restore_has_left(run):
    with tierkeep.Checkpointer(run, every=3) as ckpt:
        train_until_unsaved(ckpt, state := new_state())
        ckpt.restore(state)
    assert tierkeep.latest_step(run) == 3


def epochs_then_evaluation(epochs, seed, ckpt=None):
    """A script of which the seed chooses the parts that change after the last `step`."""
    parts = random.Random(seed).sample(["loader", "scheduler", "generator", "number"], 1 + seed % 2)
    state = {**new_state(), "generator": np.random.default_rng(0), "number": 1.0, "epoch": 0}
    state["scheduler"] = torch.optim.lr_scheduler.StepLR(state["optim"], 1, 0.5)
    batches = range(10)
    if "loader" in parts:
        batches = state["loader"] = StatefulDataLoader(batches, None)
    found = ckpt and ckpt.restore(state)
    step = found.step if found else 0
    for epoch in range(state["epoch"], epochs):
        state["epoch"] = epoch
        for _ in batches if "loader" in parts else batches[step - 10 * epoch :]:
            step += 1
            train(state, step + int(state["generator"].integers(99) * state["number"]))
            if ckpt:
                ckpt.step(step, state)
        if "scheduler" in parts:
            state["scheduler"].step()
        state["number"] *= 1 + ("number" in parts)
    if "generator" in parts:
        state["generator"].random()
    return step, state["model"].state_dict()


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("seed", range(8))
def test_script_that_runs_again_and_then_longer_equals_the_plain_script(run, seed):
    for epochs in (3, 3, 4):
        with tierkeep.Checkpointer(run) as ckpt:
            ours = epochs_then_evaluation(epochs, seed, ckpt)
        assert same(ours, epochs_then_evaluation(epochs, seed))


def accelerated(total, ending, is_stateful, run=None):
    """Trains up to step `total`. Returns the rows of each step that it trained, and the weights."""
    from accelerate import Accelerator, DataLoaderConfiguration

    from tierkeep.accelerate import Keeper

    config = DataLoaderConfiguration(
        use_stateful_dataloader=is_stateful, use_seedable_sampler=is_stateful
    )
    accelerator, state = Accelerator(cpu=True, dataloader_config=config), new_state()
    loaders = [torch.utils.data.DataLoader(range(20), 2, shuffle=True) for _ in range(2)]
    *parts, loader, held_out = accelerator.prepare(*state.values(), *loaders)
    state, rows = dict(zip(state, parts, strict=True)), {}
    keeper = run and Keeper(accelerator, run, every=15)
    found = keeper and keeper.restore()
    step = found.step if found else 0
    while step < total:
        for batch in loader:
            if step == total:
                break
            rows[step := step + 1] = batch.tolist()
            train(state, int(batch[0]))
            if keeper:
                keeper.step(step)
            leaves = ending == "break" or (step % 10 and ending != "break after a read")
            if step == total and leaves:
                break
    if "evaluation" in ending:
        list(loader if "same" in ending else held_out)
    if keeper:
        keeper.close()
    return rows, state["model"].state_dict()


@pytest.mark.slow
@pytest.mark.sample(7)
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("is_stateful", [False, True])
@pytest.mark.parametrize("total", [25, 30])
@pytest.mark.parametrize(
    "ending", ["break", "break after a read", "evaluation", "evaluation of the same rows"]
)
def test_keeper_that_trains_longer_equals_the_plain_script(run, ending, total, is_stateful):
    accelerated(total, ending, is_stateful, run)
    rows, weights = accelerated(45, ending, is_stateful, run)
    plain_rows, plain_weights = accelerated(45, ending, is_stateful)
    assert rows == {step: plain_rows[step] for step in range(min(rows), 46)}
    assert 1 < min(rows) <= total + 1
    assert same(weights, plain_weights)


def test_step_with_a_tag_is_saved(run):
    with tierkeep.Checkpointer(run) as ckpt:
        last = train_until_unsaved(ckpt, state := new_state())
        assert ckpt.step(last + 1, state, tags=["epoch"]).step == last + 1


@pytest.mark.parametrize(
    ("options", "every"),
    [
        ({}, "auto"),
        ({"keep_every": 100, "keep_best": 1}, "auto"),
        ({"keep_every": 1}, 1),
        ({"disk_every": 10}, 1),
        ({"every_minutes": 5}, 1),
        ({"every": 7, "object_every": 70}, 7),
    ],
)
def test_settings_that_count_steps_keep_a_fixed_schedule(options, every):
    assert chosen_every(options) == every


RANK = """
import sys, torch, torch.distributed as dist, tierkeep
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(300, 300))
state = {"model": model, "optim": torch.optim.SGD(model.parameters(), lr=0.1)}
best = {"keep_best": 1, "metric": "loss", "mode": "min"} if sys.argv[2] == "best" else {}
ckpt = tierkeep.Checkpointer(sys.argv[1], **best)
ckpt.restore(state)
for step in range(1, 42):
    model(torch.ones(300)).sum().backward()
    state["optim"].step()
    state["optim"].zero_grad()
    ckpt.step(step, state, metrics={"loss": abs(step - 23)} if best else None)
if sys.argv[2] == "rank 0 saves" and dist.get_rank() == 0:
    ckpt.save(41, state)
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize("case", ["plain", "best", "rank 0 saves"])
def test_two_ranks_that_never_close_store_their_last_and_best_steps(run, monkeypatch, case):
    monkeypatch.setenv("TIERKEEP_QUIET", "1")
    assert [ended(rank) for rank in start(2, RANK, run, case)] == [(0, "", "")] * 2
    steps = [info.step for info in tierkeep.Checkpointer(run).steps()]
    assert steps[-1] == 41
    assert 23 in steps or case != "best"


@pytest.mark.slow
@pytest.mark.parametrize("lasts", [(13, 14), (10, 14)])
def test_ranks_that_end_at_different_steps_close_without_storing_one(run, lasts):
    script = """
        import sys, torch, tierkeep
        torch.distributed.init_process_group("gloo")
        with tierkeep.Checkpointer(sys.argv[1], every=10) as ckpt:
            ckpt.restore(state := {"w": torch.zeros(2)})
            for step in range(int(sys.argv[2 + ckpt.rank])):
                ckpt.step(step + 1, state)
    """
    assert [ended(rank)[0] for rank in start(2, script, run, *lasts)] == [0, 0]
    assert [info.step for info in tierkeep.steps(run)] == [10]
