"""torchtitan's own CheckpointManager saves to a run and resumes from it, by the URL alone."""

import os
import signal

import pytest
from rank_job import job
from repository import ROOT

import tierkeep

EXAMPLE = ROOT / "examples" / "torchtitan" / "train.py"


def train(folder, *arguments, world=2, code=0):
    """The lines with the losses, and what all ranks have logged."""
    return job(EXAMPLE, folder, *arguments, world=world, code=code)


@pytest.mark.parametrize(
    ("parallel", "mode"), [("fsdp", "async"), ("tensor", "disabled"), ("pipeline", "async")]
)
def test_killed_torchtitan_job_resumes_as_with_native_checkpoints(run, tmp_path, parallel, mode):
    how = ("--parallel", parallel, "--async-mode", mode)
    baseline, _ = train(tmp_path / "files", *how)
    train(f"tierkeep://{run}", *how, "--kill-at", "9", code=-signal.SIGKILL)
    begin = tierkeep.latest_step(run)
    rest, log = train(f"tierkeep://{run}", *how, "--seed", "1")
    assert begin in (6, 8) and rest == baseline[begin:]
    assert "failed to delete" not in log
    kept = sorted(int(name.removeprefix("step-")) for name in os.listdir(tmp_path / "files"))
    assert kept[-4:] == [6, 8, 10, 12]  # 0.3 ends before it has deleted all of its own older files.
    assert [info.step for info in tierkeep.steps(run) if info.complete] == kept[-4:]
    assert "optimizer" in tierkeep.load(run, 10)
    assert all(name.startswith("layer") for name in tierkeep.load(run, 12))  # The model only.


def test_single_rank_seed_checkpoint_initializes_a_pipeline_parallel_job(run, tmp_path):
    baseline, _ = train(tmp_path / "files", "--parallel", "pipeline", "--seed", "5")
    train(f"tierkeep://{run}", "--create-seed-checkpoint", "--seed", "5", world=1)
    assert tierkeep.latest_step(run) == 0
    assert train(f"tierkeep://{run}", "--parallel", "pipeline")[0] == baseline
