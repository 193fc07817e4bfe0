"""Two minutes of `make gameday`."""

import os
import subprocess
import sys

import pytest
from lab_jobs import needs_lab
from repository import python_path

pytestmark = [pytest.mark.heartbeats, pytest.mark.long]

SEED = os.environ.get("TIERKEEP_GAMEDAY_SEED", "2")


def test_job_under_random_cluster_faults_ends_bit_for_bit(tmp_path):
    needs_lab()
    command = [sys.executable, "-m", "gameday", "--seed", SEED, "--minutes", "2"]
    env = os.environ | python_path()
    done = subprocess.run([*command, "--into", tmp_path], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    report = (tmp_path / f"seed-{SEED}" / "report.md").read_text()
    assert "PASSED" in report and " 0 resumes" not in report
    assert (tmp_path / f"seed-{SEED}" / "timeline.png").stat().st_size > 10_000
