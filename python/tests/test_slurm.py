"""Jobs of a real Slurm: the batch script of docs/slurm.md, and an agent of the node."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import ports
import pytest
from agents import COMMAND
from chart import ROOT
from slurm_cluster import Slurm, why_not

TRAIN = """
import os, sys, time
import numpy, tierkeep

batches = range(10**6)
if "RANK" in os.environ:  # Under torchrun. The signal must not kill a loader's worker.
    import torch
    batches = torch.utils.data.DataLoader(batches, num_workers=1)

state = {"x": numpy.zeros(1000)}
with tierkeep.Checkpointer(
    sys.argv[1], every=10, disk_every=100_000, stop_signals=["SIGUSR1"]
) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    rank = os.environ.get("RANK", os.environ["SLURM_PROCID"])
    print(f"rank {rank} from {step}", flush=True)
    for _ in batches:
        step += 1
        state["x"][:] = step
        ckpt.step(step, state)
        if step % 100 == 0:
            print(f"rank {rank} at {step}", flush=True)
        if ckpt.stop_requested():
            print(f"rank {rank} stopped after {step}", flush=True)
            break
        time.sleep(0.01)
"""


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[Slurm]:
    if why := why_not():
        if os.environ.get("TIERKEEP_LAB") == "require":
            pytest.fail(why)
        pytest.skip(why)
    cluster = Slurm(tmp_path / "slurm")
    try:
        yield cluster
    finally:
        cluster.end()


def script(place: Path, text: str) -> Path:
    (place / "train.py").write_text(TRAIN)
    text = text.replace("python ", f"{sys.executable} ")
    text = text.replace("train.py", f"{place}/train.py {place}/run")
    (place / "job.sh").write_text(text)
    return place / "job.sh"


def test_a_preempted_job_saves_its_last_step_and_goes_on_from_it(
    slurm: Slurm, tmp_path: Path, ram: Path
) -> None:
    page = (ROOT / "docs" / "slurm.md").read_text()
    found = re.search(r"<!-- batch script.*?-->\n\n((?: {4}.*\n)+)", page)
    assert found
    text = re.sub(r"^ {4}", "", found[1], flags=re.M)
    # Two trainers on one node.
    for old, new in (
        ("per-node=8", "per-node=2"),
        ("$(hostname):29500", f"127.0.0.1:{ports.reserve()}"),
    ):
        assert old in text
        text = text.replace(old, new)
    text = text.replace("/dev/shm/tierkeep-$UID", str(ram))
    job = slurm.submit(script(tmp_path, text), "--nodes=1")
    job.says("rank 1 at 100")
    urgent = tmp_path / "urgent.sh"
    urgent.write_text("#!/bin/sh\nsleep 1\n")
    slurm.submit(urgent, "--partition=high", "--exclusive")
    job.start_again()
    [[step, other]] = [re.findall(r"rank \d stopped after (\d+)", job.said())]
    assert step == other and int(step) >= 100
    job.says(f"rank 0 from {step}")
    job.says(f"rank 1 from {step}")
    slurm.ask("scancel", job.number)
    slurm.until(lambda: job.state() == "", "a job that is cancelled stays so")


def test_a_job_that_crashed_and_is_queued_again_finds_its_state_in_the_memory_of_the_node(
    slurm: Slurm, tmp_path: Path, ram: Path
) -> None:
    env = os.environ | {"TIERKEEP_AGENT": str(ram / "agent.sock")}
    agent = subprocess.Popen([COMMAND, "agent"], env=env, stderr=subprocess.DEVNULL)
    try:
        slurm.until((ram / "agent.sock").exists, "the agent listens")
        text = (
            "#!/bin/sh\n#SBATCH --open-mode=append\n"
            f"export TIERKEEP_AGENT={ram}/agent.sock\n"
            'srun --ntasks=2 python train.py || scontrol requeue "$SLURM_JOB_ID"\n'
        )
        job = slurm.submit(script(tmp_path, text), "--ntasks=2", "--requeue")
        job.says("rank 1 at 100")
        job.crash()
        slurm.until(lambda: job.state() == "PENDING", "the job is queued again")
        assert not list((tmp_path / "run").glob("0*")), "its disk has nothing to go on from"
        job.start_again()
        slurm.until(lambda: len(re.findall(r"from \d+", job.said())) == 4, "both ranks are back")
        steps = [int(step) for step in re.findall(r"from (\d+)", job.said())]
        assert steps[2] == steps[3] >= 90, job.said()
    finally:
        agent.terminate()
        agent.wait(30)
