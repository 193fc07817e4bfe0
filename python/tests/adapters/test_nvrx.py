"""The manual's recipe for restarts inside the process, with NVIDIA's resiliency extension."""

import os
import subprocess
import sys
from pathlib import Path

import ports
import pytest
from chart import ROOT

pytestmark = pytest.mark.long

PACKAGES = Path(sys.prefix, "nvrx")


def train(run, **variables):
    assert PACKAGES.is_dir(), "`make nvrx` installs the extension"
    port = ports.reserve()
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={port}"]
    env = os.environ | {"PYTHONPATH": str(PACKAGES), "GLOO_SOCKET_IFNAME": "lo", **variables}
    command = [sys.executable, *torchrun, ROOT / "examples/nvrx/train.py", run]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-6000:]
    return done


def test_restart_inside_the_process_ends_with_the_weights_of_an_undisturbed_job(run):
    disturbed = train(run, FAIL_AT="18")
    assert "from step 15" in disturbed.stderr
    weights = disturbed.stdout.splitlines()[-1]
    assert weights.startswith("sum of the weights")
    assert weights == train(run.with_name("undisturbed")).stdout.splitlines()[-1]
