"""Deleted steps, leftover files and the errors of single tiers, with and without an agent."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy
import pytest
from agents import COMMAND, Agent
from polling import until

import tierkeep

#: Saves steps 1 to 3 on all ranks, and ends when retention has deleted step 1.
JOB = """
import os, sys, time, numpy, tierkeep
run, world, ending = sys.argv[1], int(sys.argv[2]), sys.argv[3]
ranks = [tierkeep.Checkpointer(run, rank=rank, world_size=world) for rank in range(world)]
for ckpt in ranks:
    ckpt.restore({"w": numpy.zeros(4)})
for step in (1, 2, 3):
    for save in [ckpt.save(step, {"w": numpy.full(4, float(step))}) for ckpt in ranks]:
        save.wait("disk")
if ending == "crash":
    while os.path.exists(f"{run}/{1:020}"):
        time.sleep(0.01)
    os._exit(0)
for ckpt in reversed(ranks):
    ckpt.close()
"""


@pytest.fixture(params=["embedded", "agent"], autouse=True)
def owner(request: pytest.FixtureRequest) -> Agent | None:
    return request.getfixturevalue("agent") if request.param == "agent" else None


def train(run: Path, world: int, ending: str) -> None:
    subprocess.run([sys.executable, "-c", JOB, run, str(world), ending], check=True, timeout=60)


def output(*args: object) -> str:
    return subprocess.check_output([COMMAND, *map(str, args)], text=True, timeout=60)


@pytest.mark.sample(1)
@pytest.mark.parametrize("world", [1, 2])
def test_deleted_step_stays_deleted(
    run: Path, world: int, owner: Agent | None, caplog: pytest.LogCaptureFixture
) -> None:
    train(run, world, "crash")
    shutil.rmtree(run / f"{3:020}")
    if owner:  # A new agent writes the steps that it finds only in RAM.
        owner.stop(signal.SIGKILL)
        owner.start()
        until(lambda: owner.log.read_text().count("recovered rank") == world)
        output("agent", "drain", "--agent", owner.socket)
    ranks = [tierkeep.Checkpointer(run, rank=rank, world_size=world) for rank in range(world)]
    for ckpt in ranks:
        state = {"w": numpy.zeros(4)}
        ckpt.restore(state)
        assert state["w"][0] == 2
    until(lambda: "step 3 was deleted" in caplog.text)
    for ckpt in ranks:
        ckpt.close()
    assert not (run / f"{3:020}").exists()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("world", [1, 2])
def test_finished_run_leaves_only_the_tensor_files_of_its_two_newest_checkpoints(
    run: Path, world: int
) -> None:
    train(run, world, "close")
    assert len(list(run.rglob("*.safetensors"))) == 2 * world


@pytest.mark.slow
@pytest.mark.sample(1)
def test_gc_lists_and_deletes_a_temporary_file_left_by_a_crash(run: Path) -> None:
    train(run, 1, "crash")
    (left,) = run.glob("_staging/free-*")
    size = left.stat().st_size
    until(lambda: json.loads(output("gc", run, "--dry-run", "--json"))["retired_bytes"] == size)
    assert "would delete 1 file in _staging" in output("gc", run, "--dry-run")
    assert "deleted 1 file in _staging" in output("gc", run)
    assert not left.exists()


def test_failed_wait_names_the_storage_that_the_step_did_not_reach(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = {"w": numpy.zeros(4)}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        (run / f"{1:020}").touch()  # The step's folder cannot be created.
        save = ckpt.save(1, state)
        for level, tier in {
            "disk": "the disk",
            "peer": "other nodes",
            "object": "the bucket",
        }.items():
            with pytest.raises(tierkeep.UnavailableError, match=f"^step 1 did not reach {tier}: "):
                save.wait(level)  # type: ignore[arg-type]
        until(lambda: "step 1 did not reach the disk" in caplog.text)
        ckpt.save(2, state).wait("disk")
    assert "was not saved" not in caplog.text
