"""A script that sets no schedule, and calls `step` in a loop of its own."""

from __future__ import annotations

import copy
import gc
import logging
import random

import jax.numpy as jnp
import numpy as np
import pytest
import torch
from processes import ended, start
from same import same
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._run import _last_step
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


def swap_out_and_back(state):
    own = copy.deepcopy(state["model"].state_dict())
    swap_in_an_average(state)
    state["model"].load_state_dict(own)


def edit_one_value(tensors):
    values = random.choice([one for one in tensors if one.numel() > 32]).data.view(-1)
    values[random.randrange(32, len(values))] += 1


def moments(state):
    return [one for row in state["optim"].state.values() for one in row.values()]


def replace_a_weight(state):
    state["model"][0].bias = torch.nn.Parameter(torch.zeros(40))


def evaluate(state):
    with torch.no_grad():
        state["model"].eval()(torch.ones(2, 3))


#: What a script does between its last step and `close`, and whether the step can still be resumed.
ENDINGS = {
    "nothing": (lambda state: None, True),
    "an evaluation": (evaluate, True),
    "averaged weights": (swap_in_an_average, False),
    "swapped out and back": (swap_out_and_back, True),
    "one weight": (lambda state: edit_one_value(state["model"].parameters()), False),
    "one statistic": (lambda state: edit_one_value(state["model"].buffers()), False),
    "one moment": (lambda state: edit_one_value(moments(state)), False),
    "a new parameter": (replace_a_weight, False),
    "other weights": (lambda state: state["model"].load_state_dict(FIRST), False),
    "a cast": (lambda state: state["model"].bfloat16(), False),
    "freed moments": (lambda state: state["optim"].state.clear(), False),
    "half a step": (lambda state: backward(state, 0), False),
    "an update": (lambda state: train(state, 0), False),
}
FIRST = copy.deepcopy(new_state()["model"].state_dict())


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("closes", [True, False])
def test_longer_run_equals_a_plain_script_whatever_followed_the_loop(run, caplog, ending, closes):
    end, is_resumable = ENDINGS[ending]
    ckpt, state = tierkeep.Checkpointer(run), new_state()
    last = train_until_unsaved(ckpt, state)
    end(state)
    if closes:
        ckpt.close()
    del ckpt
    gc.collect()
    warnings = [one.message for one in caplog.records if one.levelno >= logging.WARNING]
    assert len(warnings) == (not is_resumable), warnings
    assert tierkeep.latest_step(run) == last

    state, plain = new_state(), new_state()
    with tierkeep.Checkpointer(run) as ckpt:
        resumed = ckpt.restore(state).step
    assert (resumed == last) is is_resumable
    for step in range(1, last + 3):
        train(plain, step)
        if step > resumed:
            train(state, step)
    assert same(state["model"].state_dict(), plain["model"].state_dict())


@pytest.mark.parametrize("library", ["numpy", "jax"])
@pytest.mark.parametrize("changes", [False, True])
def test_last_step_is_not_resumed_after_a_change_to_any_array(run, library, changes):
    make = np.array if library == "numpy" else jnp.array
    state = {"arrays": [make(np.zeros((9, 9)).T) for _ in range(40)]}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        last = next(step for step in range(1, 100_000) if not ckpt.step(step, state) and step > 3)
        if changes:
            state["arrays"][random.randrange(40)] += np.arange(81).reshape(9, 9) == 70
    with tierkeep.Checkpointer(run) as ckpt:
        assert (ckpt.restore(state).step < last) is changes
    assert not np.any(state["arrays"])


def test_last_step_without_time_for_its_check_is_saved_but_not_resumed(run, caplog, monkeypatch):
    monkeypatch.setattr(_last_step, "_CHECK_SECONDS", -1e9)
    with tierkeep.Checkpointer(run) as ckpt:
        last = train_until_unsaved(ckpt, state := new_state())
        while ckpt.step(last := last + 1, state):
            pass
    assert "checks of the state were too slow" in caplog.text
    assert tierkeep.latest_step(run) == last
    assert tierkeep.Checkpointer(run).restore(new_state()).step < last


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


@pytest.mark.slow
@pytest.mark.parametrize("changes", [False, True])
def test_keeper_resumes_from_a_last_step_only_with_its_own_registered_objects(run, changes):
    from accelerate import Accelerator

    from tierkeep.accelerate import Keeper

    def prepared():
        accelerator, state = Accelerator(cpu=True), new_state()
        state["model"], state["optim"] = accelerator.prepare(*state.values())
        accelerator.register_for_checkpointing(scaler := torch.amp.GradScaler("cpu"))
        return Keeper(accelerator, run), state, scaler

    keeper, state, scaler = prepared()
    with keeper:
        keeper.restore()
        last = next(
            n for n in range(1, 99_999) if not (train(state, n) or keeper.step(n)) and n > 3
        )
        scaler.set_growth_interval(2000 + changes)
    with prepared()[0] as keeper:
        assert (keeper.restore().step < last) is changes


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
    keeper = run and Keeper(accelerator, run)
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
    assert rows == {step: plain_rows[step] for step in range(total + 1, 46)}
    assert same(weights, plain_weights)


def test_last_step_has_its_own_random_numbers_after_an_evaluation(run):
    def draw():
        return random.random(), np.random.rand(), torch.rand(()).item()

    with tierkeep.Checkpointer(run) as ckpt:
        train_until_unsaved(ckpt, {**new_state(), "rng": tierkeep.Rng()})
        first = draw()
    second = draw()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({**new_state(), "rng": tierkeep.Rng()})
    assert (draw(), draw()) == (first, second)


@pytest.mark.parametrize("call", ["pin", "wait_all", "restore", "another restore"])
def test_call_that_needs_the_newest_step_finds_it(run, call):
    with tierkeep.Checkpointer(run) as ckpt:
        last = train_until_unsaved(ckpt, new_state())
        if call == "pin":
            ckpt.pin(last)
        elif call == "wait_all":
            ckpt.wait_all()
        elif call == "restore":
            assert ckpt.restore(new_state(), read_only=True).step == last
        else:
            with tierkeep.Checkpointer(run) as other:
                assert other.restore(new_state()).step == last
        assert tierkeep.latest_step(run) == last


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
def test_two_ranks_that_never_close_store_their_last_and_best_steps(run, case):
    assert [ended(rank) for rank in start(2, RANK, run, case)] == [(0, "", "")] * 2
    steps = [info.step for info in tierkeep.Checkpointer(run).steps()]
    assert steps[-1] == 41
    assert 23 in steps or case != "best"


ENDING_RANK = """
import sys, torch, torch.distributed as dist, tierkeep
from torchdata.stateful_dataloader import StatefulDataLoader
from tierkeep._run import _last_step
from tierkeep.torch import training_state
dist.init_process_group("gloo")
run, case, is_odd = sys.argv[1], sys.argv[2], dist.get_rank() == int(sys.argv[3])

class Gathering(list):
    def state_dict(self):
        dist.all_reduce(total := torch.ones(()))
        return {"total": int(total)}

    def load_state_dict(self, state):
        pass

model = torch.nn.Linear(3, 3)
optim = torch.optim.SGD(model.parameters(), lr=0.1)
loader = StatefulDataLoader((Gathering if case == "dataset" else list)(range(99)))
state = {**training_state(model, optim), "loader": loader, "generator": torch.Generator()}
state["scheduler"] = torch.optim.lr_scheduler.StepLR(optim, 9)
if case == "object":
    state["gathering"] = Gathering([model])
if case in ("object", "dataset") and is_odd:
    _last_step._CHECK_SECONDS = -1e9
with tierkeep.Checkpointer(run) as ckpt:
    ckpt.restore(state)
    for step, _ in enumerate(loader, 1):
        model(torch.ones(3)).sum().backward()
        optim.step()
        optim.zero_grad()
        state["scheduler"].step()
        if ckpt.step(step, state) is None and step > 20:
            break
    if case == "change" and is_odd:
        model.bias.data += 1
dist.barrier()
with tierkeep.Checkpointer(run) as ckpt:
    print(ckpt.restore(state).step == step, tierkeep.latest_step(run) == step)
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "rank"),
    [("plain", 0), ("object", 0), ("dataset", 0), ("change", 0), ("change", 1)],
)
def test_two_ranks_resume_from_their_last_step_only_if_both_have_checked_it(run, case, rank):
    """`rank` has no time for its checks, or changes its weights after the loop."""
    results = [ended(one) for one in start(2, ENDING_RANK, run, case, rank)]
    assert [(code, out.strip()) for code, out, _ in results] == [(0, f"{case == 'plain'} True")] * 2
