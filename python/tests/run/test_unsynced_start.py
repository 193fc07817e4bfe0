"""A resume does not wait for the disk's syncs, and a power cut before them loses nothing."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import tierkeep

pytestmark = pytest.mark.slow

# Prints the thread and the file of each sync. With HANG, no sync returns.
SYNCS = r"""
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <unistd.h>
int fsync(int fd) {
    char thread[16], link[64], path[4096] = "";
    while (getenv("HANG")) sleep(1);
    sprintf(link, "/proc/self/fd/%d", fd);
    prctl(PR_GET_NAME, thread);
    if (readlink(link, path, sizeof path - 1) > 0) dprintf(1, "%s %s\n", thread, path);
    return 0;
}
int fdatasync(int fd) { return fsync(fd); }
"""
JOB = """
import os, sys, numpy as np, tierkeep
ckpt = tierkeep.Checkpointer(sys.argv[1], ram_dir=sys.argv[2], agent=False)
state = {"w": np.zeros(4)}
restored = ckpt.restore(state)
assert restored.tier == "ram" and (state["w"] == restored.step).all()
state["w"] += 1
save = ckpt.save(restored.step + 1, state)
if "HANG" not in os.environ:
    save.wait("disk")
os._exit(0)
"""
THREE_STEPS = """
import os, sys, numpy as np, tierkeep
ckpt = tierkeep.Checkpointer(sys.argv[1], ram_dir=sys.argv[2], agent=False, keep_last=100)
state = {"w": np.zeros(4)}
restored = ckpt.restore(state)
for step in range(1, 4):
    ckpt.save(step + (restored.step if restored else 0), state).wait("disk")
os._exit(0)
"""


@pytest.fixture
def traced(run, ram, tmp_path):
    """Runs a script on the run, and returns its syncs."""
    library = tmp_path / "syncs.so"
    build = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(build, input=SYNCS, text=True, check=True)

    def traced(script=JOB, **env):
        env = os.environ | env | {"LD_PRELOAD": str(library)}
        command = [sys.executable, "-c", script, run, ram]
        return subprocess.check_output(command, env=env, text=True, timeout=60)

    return traced


@pytest.fixture
def start(traced):
    """Starts the job again. It has step 1 on disk, and step 2 from a start whose syncs hung."""
    traced(JOB.split("restored =")[0] + 'ckpt.save(1, {"w": np.ones(4)}).wait("disk"); os._exit(0)')
    traced(HANG="1")
    return traced


def test_syncs_of_a_start_and_of_a_step_are_counted(traced):
    # The first start syncs the run's folder (1), its record (3) with the copy (2), and the claims
    # (1). A resume syncs its record (1) with the copy (2), and the claims (1).
    for of_start in (7, 4):
        syncs = [line for line in traced(THREE_STEPS).splitlines() if "tierkeep-time" not in line]
        first, second, third = (n for n, line in enumerate(syncs) if ".safetensors" in line)
        # The first step also marks the attempt (2). Each one syncs its two new folders (2), the
        # payload (2), the manifest (2) and the seal (2).
        assert (first, second - first, third - second) == (of_start + 2, 8, 8), syncs


def test_records_and_claim_are_synced_before_the_first_shard(start):
    before, shard, _ = start().partition(".safetensors")
    assert shard
    for name in ["attempts/00000002.json", "attempts/00000003.json", "attempts\n", "_claims\n"]:
        assert name in before


def test_resume_removes_an_unfinished_shard_without_a_sync(start, run):
    left = Path(run, "_staging", "rank-000000-0dcb4b5b.safetensors.1-1b421765-13.part")
    left.write_bytes(b"half a shard")
    start(HANG="1")
    assert not left.exists()


@pytest.mark.sample(1)
@pytest.mark.parametrize("left", [b"", bytes(700)], ids=["empty", "zeros"])
def test_power_cut_before_the_syncs_needs_no_person(start, run, ram, left):
    for file in [*Path(run).glob("attempts/00000002.*"), *Path(run).glob("_claims/*/*")]:
        file.write_bytes(left)
    shutil.rmtree(ram)
    assert tierkeep.latest_step(run) == 1
    subprocess.run([Path(sys.executable).with_name("tierkeep"), "verify", run], check=True)
    for step in (1, 2):
        with tierkeep.Checkpointer(run) as ckpt:
            state = {"w": np.zeros(4)}
            assert ckpt.restore(state).step == step == state["w"][0]
            ckpt.save(step + 1, {"w": state["w"] + 1})
