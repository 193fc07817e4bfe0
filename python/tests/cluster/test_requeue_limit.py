"""When `tierkeep run` stops requeueing a job. Slurm's commands are imitated."""

import os
import subprocess
import sys

import pytest
from agents import COMMAND

import tierkeep

JOB = """
import os, signal, sys
if sys.argv[2] == "True":
    import tierkeep
    with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
        ckpt.restore({"n": 0})
        ckpt.save(9, {"n": 9})
os.kill(os.getppid(), signal.SIGUSR1)
sys.exit(143)
"""


@pytest.mark.parametrize(
    ("earlier_saves", "restarts", "saves", "is_preempted", "is_requeued"),
    [
        (0, 1, False, False, True),
        (0, 2, False, False, False),
        (0, 2, False, True, True),
        (2, 3, False, False, True),
        (2, 4, False, False, False),
        (2, 40, True, False, True),
    ],
)
def test_job_is_requeued_until_three_starts_have_saved_nothing(
    run, tmp_path, earlier_saves, restarts, saves, is_preempted, is_requeued
):
    for step in range(1, earlier_saves + 1):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore({"n": 0})
            ckpt.save(step, {"n": step})
    state = f"RUNNING 1 1 NONE {'900' if is_preempted else 'N/A'}"
    for name, text in [
        ("squeue", f'case "$*" in *--steps*) ;; *) echo {state} ;; esac'),
        ("scontrol", f"touch {tmp_path}/requeued"),
    ]:
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_RESTART_COUNT": str(restarts)}
    done = subprocess.run(
        [COMMAND, "run", run, "--", sys.executable, "-c", JOB, run, str(saves)],
        env=os.environ | slurm | {"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert (tmp_path / "requeued").exists() == is_requeued, done.stderr
    assert ("is not requeued" in done.stderr) != is_requeued
