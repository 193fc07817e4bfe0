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

# Prints the file of each sync. With HANG, no sync returns.
SYNCS = r"""
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
int fsync(int fd) {
    char link[64], path[4096] = "";
    while (getenv("HANG")) sleep(1);
    sprintf(link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0) dprintf(1, "%s\n", path);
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


@pytest.fixture
def start(run, ram, tmp_path):
    """Starts the job again. It has step 1 on disk, and step 2 from a start whose syncs hung."""
    library = tmp_path / "syncs.so"
    build = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(build, input=SYNCS, text=True, check=True)

    def start(script=JOB, **env):
        env = os.environ | env | {"LD_PRELOAD": str(library)}
        command = [sys.executable, "-c", script, run, ram]
        return subprocess.check_output(command, env=env, text=True, timeout=60)

    start(JOB.split("restored =")[0] + 'ckpt.save(1, {"w": np.ones(4)}).wait("disk"); os._exit(0)')
    start(HANG="1")
    return start


def test_records_and_claim_are_synced_before_the_first_shard(start):
    before, shard, _ = start().partition(".safetensors")
    assert shard
    for name in ["attempts/00000002.json", "attempts/00000003.json", "/rank-000000\n", "_claims\n"]:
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
