"""A second save of the newest step replaces the first, raises, or has nothing new to store."""

from __future__ import annotations

import random
import shutil

import numpy as np
import processes
import pytest
import seeds
import torch

import tierkeep


@pytest.mark.parametrize("case", range(6))
def test_run_has_the_state_of_the_last_save(run, ram, tmp_path, caplog, case):
    choose = random.Random(f"{seeds.SEED}-{case}")
    options = {"keep_last": choose.choice([1, 2, 9]), "check_state": False}
    if case % 3 == 2:
        run = f"file://{tmp_path}/bucket/run"
    else:
        options["disk_every"] = choose.choice([1, 4])
    step, expected = 0, {"w": 0.0, "counts": 0, "best": 0}
    for _ in range(3):
        state = {"w": np.zeros(4), "counts": np.zeros(4, int), "best": 0}
        with tierkeep.Checkpointer(run, **options) as ckpt:
            ckpt.restore(state)
            assert {name: np.max(value) for name, value in state.items()} == expected
            for _ in range(4):
                is_new = step == 0 or choose.random() < 0.3
                step += is_new
                changed = "w" if is_new else choose.choice([None, *state])
                if changed:
                    state[changed] += 1
                    expected[changed] += 1
                attempts = {info.attempt for info in ckpt.steps()}
                ckpt.save(step, state).wait("ram")
                assert changed or {info.attempt for info in ckpt.steps()} <= attempts
                assert tierkeep.latest_step(run) == step
                loaded = tierkeep.load(run)
                assert {name: np.max(value) for name, value in loaded.items()} == expected
        shutil.rmtree(ram, ignore_errors=True)
    assert not [text for text in caplog.messages if "stays in the bucket" not in text]


def test_replaced_step_keeps_its_pin_and_tags_but_not_the_metrics_of_other_weights(run):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": np.zeros(4)}, metrics={"loss": 1.0}, tags=["first"])
        ckpt.pin(1)
        ckpt.save(1, {"w": np.ones(4)}, tags=["second"])
    [new] = [info for info in tierkeep.steps(run) if info.in_lineage]
    assert (new.pinned, new.tags, new.metrics) == (True, ("first", "second"), {})


def test_step_may_repeat_its_number_only_while_gradients_accumulate(run):
    model = torch.nn.BatchNorm1d(2)
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1)}
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        ckpt.restore(state)
        model.weight.grad = torch.ones(2)
        state["optimizer"].step()
        model.zero_grad()
        ckpt.step(1, state)
        model(torch.rand(4, 2)).sum().backward()
        ckpt.step(1, state)
        state["optimizer"].step()
        with pytest.raises(tierkeep.InvalidError, match="called again with step 1"):
            ckpt.step(1, state)
    assert tierkeep.load(run)["model"]["num_batches_tracked"] == 0


def test_replacing_the_last_step_of_a_finished_loop_keeps_its_position(run):
    def train(total, final=None):
        state = {"w": np.zeros(4)}
        with tierkeep.Checkpointer(run) as ckpt:
            batches = [batch for _, batch in ckpt.loop(state, total, data=list(range(9)))]
            state["w"][:] = final or 0
            ckpt.save(total, state)
        return batches

    assert (train(3), train(3, final=2.5)) == ([0, 1, 2], [])
    assert tierkeep.load(run)["w"][0] == 2.5
    assert train(5) == [3, 4]


KILLED = """
import os, sys, numpy, tierkeep
from tierkeep._run._saver import Saver

ckpt = tierkeep.Checkpointer(sys.argv[1], disk_every=100)
for step in (1, 2):
    ckpt.save(step, {"w": numpy.full(4, step, float)})
Saver._copy = lambda *_: os._exit(9)
ckpt.save(2, {"w": numpy.zeros(4)})
"""


def test_old_checkpoint_is_on_disk_before_the_new_one_is_copied(run, ram):
    code, _, log = processes.ended(processes.python(KILLED, run))
    assert code == 9, log
    shutil.rmtree(ram)
    assert tierkeep.load(run)["w"][0] == 2


RANKS = """
import sys, torch, tierkeep
from tierkeep._run import _second_save

run, changers, repeaters = sys.argv[1:]
if repeaters != "01":
    _second_save._LAST_WAIT_SECONDS = 0.5
torch.distributed.init_process_group("gloo")
state = {"w": torch.zeros(2)}
with tierkeep.Checkpointer(run) as ckpt:
    ckpt.restore(state)
    ckpt.save(1, state).wait("disk")
    state["w"] += str(ckpt.rank) in changers
    torch.distributed.barrier()
    if str(ckpt.rank) in repeaters:
        ckpt.save(1, state)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("changers", "repeaters"), [("1", "01"), ("", "01"), ("0", "0")])
def test_ranks_replace_a_step_only_together(run, changers, repeaters):
    ends = list(map(processes.ended, processes.start(2, RANKS, run, changers, repeaters)))
    is_lone = repeaters != "01"
    assert [code for code, _, _ in ends] == [is_lone, 0], ends
    assert ("with other values of w" in ends[0][2]) == is_lone
    for rank in (0, 1):
        is_replaced = str(rank) in changers and not is_lone
        assert tierkeep.load(run, rank=rank)["w"][0] == is_replaced
