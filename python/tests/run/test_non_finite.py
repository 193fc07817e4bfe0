"""A job that keeps failing on a step with NaN or infinity goes back once. No other job does."""

from __future__ import annotations

import contextlib
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import processes
import pytest

import tierkeep
from tierkeep._job.parts import parts_of


class DivergedError(Exception):
    pass


def diverge() -> None:
    raise DivergedError


def job(
    run: object,
    total: int = 8,
    *,
    nan: int = 0,
    inf: int = 0,
    stop: int = 0,
    fail: Callable[[], object] = diverge,
    how: dict[str, Any] | None = None,
    **options: Any,
) -> int:
    """Returns the step that it has resumed from. Even steps are saved before they are checked.

    Step `nan` spoils the weights, and step `inf` fills a mask. The job calls `fail` after step
    `stop`, and after a step with spoiled weights.
    """
    state = {"w": np.zeros(4), "mask": np.zeros(4)}
    with (
        contextlib.suppress(DivergedError, SystemExit, KeyboardInterrupt),
        tierkeep.Checkpointer(str(run), **{"every": 2, **options}) as ckpt,
    ):
        found = ckpt.restore(state, **(how or {}))
        first = found.step if found else 0
        for step in range(first + 1, total + 1):
            state["w"] += np.nan if step == nan else 1
            if step == inf:
                state["mask"][0] = -np.inf
            if (save := ckpt.step(step, state)) is not None:
                save.wait("disk")
            if step == stop or np.isnan(state["w"]).any():
                fail()
    return first


def crash(run: Path, **how: Any) -> int:
    """A start that restores, and fails before it has trained a step."""
    with contextlib.suppress(DivergedError), tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore({"w": np.zeros(4), "mask": np.zeros(4)}, **how)
        diverge()
    return found.step


def abandoned(run: Path) -> list[int]:
    with tierkeep.Checkpointer(run) as ckpt:
        return [info.step for info in ckpt.steps() if info.complete and not info.in_lineage]


@pytest.mark.parametrize("fail", [diverge, lambda: sys.exit("NaN")], ids=["raise", "exit"])
def test_second_failure_goes_back_to_the_last_finite_step(run, caplog, fail):
    assert [job(run, nan=6, fail=fail), job(run, fail=fail)] == [0, 6]
    assert tierkeep.latest_step(run) == 6
    assert [job(run), job(run)] == [4, 8]
    assert caplog.text.count("goes back to step 4") == 1
    assert abandoned(run) == [6]
    assert tierkeep.load(run)["w"][0] == 8


def test_job_that_saves_another_bad_step_at_each_start_goes_back(run):
    assert [job(run, nan=3, every=1), job(run, every=1), job(run, every=1)] == [0, 3, 2]


def test_restart_never_returns_to_the_abandoned_step(run):
    assert [job(run, nan=6), crash(run), crash(run), crash(run), job(run)] == [0, 6, 4, 4, 4]


def test_job_that_meets_nan_again_goes_back_no_more(run):
    assert [job(run, nan=6), job(run)] == [0, 6]
    # Now step 5 is the last finite one.
    assert [job(run, nan=6, every=1), crash(run), crash(run), crash(run)] == [4, 6, 6, 6]


def test_job_that_has_recovered_goes_back_after_a_later_fault(run):
    assert [job(run, nan=4), job(run), job(run, nan=8), crash(run), job(run)] == [0, 4, 2, 8, 6]


def test_job_without_a_finite_step_keeps_its_newest_one(run):
    assert [job(run, nan=2), job(run), job(run), job(run)] == [0, 2, 2, 2]


def test_step_that_the_user_names_is_resumed(run):
    assert [job(run, nan=6), crash(run), crash(run, step=6)] == [0, 6, 6]
    assert [crash(run, rollback_to=6), crash(run), crash(run)] == [6, 6, 6]


def test_job_that_accepts_no_older_step_stays(run):
    assert [job(run, nan=6), crash(run), crash(run, accept_older=False)] == [0, 6, 6]


def test_read_only_starts_neither_count_nor_go_back(run):
    job(run, nan=6)
    assert [crash(run, read_only=True), crash(run, read_only=True), crash(run)] == [6, 6, 6]
    assert [crash(run, read_only=True), crash(run)] == [6, 4]


def test_finished_job_with_infinities_survives_failing_evaluations(run):
    assert [job(run, inf=8), job(run), crash(run), crash(run), job(run)] == [0, 8, 8, 8, 8]


def test_error_after_the_last_step_of_a_loop_does_not_count(run):
    starts = []
    for _ in range(4):
        state = {"mask": np.zeros(4)}
        with contextlib.suppress(DivergedError), tierkeep.Checkpointer(run, every=1) as ckpt:
            loop = ckpt.loop(state, 2)
            starts.append(loop.start)
            for step in loop:
                state["mask"][0] = np.inf if step == 2 else 0
            diverge()
    assert starts == [0, 2, 2, 2]


def test_job_that_has_trained_on_with_infinities_stays_after_other_errors(run):
    job(run, 12, inf=3, stop=11, every=1)
    assert [crash(run), crash(run), crash(run)] == [11, 11, 11]


def test_infinities_from_the_first_save_on_do_not_count(run):
    assert [job(run, inf=1, stop=5), crash(run), crash(run)] == [0, 4, 4]


def interrupt() -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("fail", [interrupt, lambda: sys.exit(143)])
def test_preempted_job_with_infinities_stays(run, fail):
    assert [job(run, inf=6, stop=7, fail=fail) for _ in range(4)] == [0, 6, 6, 6]


def test_exit_that_the_script_has_caught_does_not_count(run):
    def caught() -> None:
        with contextlib.suppress(SystemExit):
            sys.exit(1)

    original = sys.exit
    assert [job(run, inf=8, stop=7, fail=caught), crash(run), crash(run)] == [0, 8, 8]
    assert sys.exit is original


def test_new_machines_learn_of_the_failures_from_the_bucket(run, tmp_path):
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket/run"
    starts = []
    for nan in (6, 0, 0):
        machine = tmp_path / "machine"
        starts.append(job(url, nan=nan, disk=machine / "disk", ram_dir=machine / "ram"))
        shutil.rmtree(machine)
    assert starts == [0, 6, 4]


def test_job_with_an_agent_goes_back(run, agent):
    assert [job(run, nan=6), crash(run)] == [0, 6]
    with tierkeep.Checkpointer(run) as ckpt:
        assert parts_of(ckpt).restorer.find().step == 4
        assert parts_of(ckpt).session.handle.abandoned_non_finite() == (6, 1)


#: Only the last rank has the bad value. There is no `with` block, as in MaxText.
RANKS = """
import os, signal, sys
import torch, tierkeep

run, end, tier = sys.argv[1:]
torch.distributed.init_process_group("gloo")
is_last = torch.distributed.get_rank() == 1
state = {"w": torch.zeros(4)}
ckpt = tierkeep.Checkpointer(run, every=2, disk_every=2 if tier == "disk" else 100)
found = ckpt.restore(state)
first = found.step if found else 0
print(first, flush=True)
for step in range(first + 1, 6):
    if step == 4 and is_last:
        state["w"][0] = torch.inf
    if save := ckpt.step(step, state):
        save.wait(tier)
torch.distributed.barrier()
if end == "exit":
    sys.exit(1)
if end == "raise":
    raise RuntimeError("the loss is NaN")
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("end", "tier", "third"), [("raise", "ram", 2), ("kill", "disk", 4), ("exit", "disk", 2)]
)
def test_ranks_go_back_together_but_not_after_kills(run, end, tier, third):
    for resumed in (0, 4, third):
        for _, out, log in list(map(processes.ended, processes.start(2, RANKS, run, end, tier))):
            assert out.strip() == str(resumed), log
