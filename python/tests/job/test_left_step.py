"""A loop that the script leaves within a step: its state can be loaded, and is never resumed."""

from __future__ import annotations

import contextlib
import gc
import random
import shutil

import numpy as np
import processes
import pytest
import seeds

import tierkeep


def resume_point(run):
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.loop({"w": np.zeros(4)}, 100).start


@pytest.mark.parametrize("case", range(6))
def test_left_step_is_loaded_and_the_last_completed_save_is_resumed(run, ram, caplog, case):
    choose = random.Random(f"{seeds.SEED}-{case}")
    every = choose.choice([1, 4, 50])
    options = {"every": every, "keep_last": choose.choice([1, 2])}
    options["disk_every"] = every * choose.choice([1, 3])
    resumed = 0
    for _ in range(4):
        last = resumed + choose.randint(1, 9)
        fails = choose.random() < 0.25
        state = {"w": np.zeros(4)}
        with contextlib.suppress(ZeroDivisionError), tierkeep.Checkpointer(run, **options) as ckpt:
            for step in ckpt.loop(state, 100):
                assert state["w"][0] == step - 1 >= resumed
                state["w"] += 0.5
                if step == last:
                    if fails:
                        raise ZeroDivisionError
                    break
                state["w"] += 0.5
        resumed = max(resumed, (last - 1) // every * every)
        if not fails:
            shutil.rmtree(ram, ignore_errors=True)
            assert tierkeep.latest_step(run) == last
            assert tierkeep.load(run)["w"][0] == last - 0.5
        assert resume_point(run) == resumed
        assert not [text for text in caplog.messages if "in a row resumed" not in text]


@pytest.mark.parametrize("how", ["dropped", "iterator is alive", "finished", "restored"])
def test_left_step_is_stored_unless_the_script_has_moved_on(run, how):
    state = {"w": np.zeros(4)}
    ckpt = tierkeep.Checkpointer(run, every=2)
    loop = ckpt.loop(state, 100)
    steps = iter(loop)
    for _ in range(3):
        state["w"][:] = next(steps)
    if how != "iterator is alive":
        del steps
    if how == "finished":
        loop.finish()
    if how == "restored":
        ckpt.restore(state)
    if how == "dropped":
        del ckpt, loop
        gc.collect()
    else:
        ckpt.close()
    assert tierkeep.load(run)["w"][0] == (2 if how == "restored" else 3)
    assert resume_point(run) == (3 if how == "finished" else 2)


RANKS = """
import sys, torch, tierkeep
from tierkeep._run import _left_step

_left_step._LEAVE_SECONDS = float(sys.argv[3])
torch.distributed.init_process_group("gloo")
state = {"w": torch.zeros(2)}
with tierkeep.Checkpointer(sys.argv[1], every=2) as ckpt:
    for step in ckpt.loop(state, 9):
        torch.distributed.barrier()
        state["w"] += 1
        if step == 3 and str(ckpt.rank) in sys.argv[2]:
            break
    torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize("leavers", ["01", "0", "1"])
def test_ranks_save_the_left_step_only_together(run, leavers):
    are_all = leavers == "01"
    ranks = processes.start(2, RANKS, run, leavers, 60 if are_all else 0.5)
    for rank, (code, _, log) in enumerate(list(map(processes.ended, ranks))):
        assert (code == 0) == (str(rank) in leavers), log  # The other one fails in its barrier.
    assert tierkeep.latest_step(run) == (3 if are_all else 2)
