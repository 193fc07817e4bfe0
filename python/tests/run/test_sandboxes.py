"""Kernels and containers that lack a system call, limit files, or give two users the same id."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest
from agents import Agent
from processes import ended, python
from repository import SUPPORT

pytestmark = pytest.mark.slow

OLD_KERNEL = SUPPORT / "old_kernel.py"

CRASHES = """
import os, sys, numpy, tierkeep
state, ckpt = {"w": numpy.zeros(300_000)}, tierkeep.Checkpointer(sys.argv[1], disk_every=2)
step = found.step if (found := ckpt.restore(state)) else 0
assert (state["w"] == step).all()
print(step, ckpt.settings["agent"] is not None, flush=True)
for step in range(step + 1, step + 4):
    state["w"][:] = step
    ckpt.save(step, state).wait("ram" if step % 2 else "disk")
os.kill(os.getpid(), 9)
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_agent", [False, True])
@pytest.mark.parametrize("error", ["ENOSYS", "EPERM"])
def test_a_job_saves_and_resumes_without_any_optional_system_call(
    run: Path, ram: Path, error: str, has_agent: bool
) -> None:
    filtered = (f"--minimal={error}",)
    agent = Agent(ram, before=(sys.executable, str(OLD_KERNEL), *filtered)) if has_agent else None
    try:
        for step in (0, 3):
            code, out, err = ended(
                python(OLD_KERNEL, *filtered, sys.executable, "-c", CRASHES, run)
            )
            assert (code, out) == (-signal.SIGKILL, f"{step} {has_agent}\n"), err
    finally:
        if agent is not None:
            agent.stop(signal.SIGKILL)
            agent.log.unlink()


def test_restore_raises_if_a_slot_can_never_be_created(run: Path) -> None:
    limited = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, 2**20))"
    code, out, err = ended(python(limited + CRASHES, run))
    assert (code, out) == (1, "") and "InvalidError: no checkpoint can be saved" in err, err


REMAPPED = """
    import ctypes, os, pathlib, subprocess, tierkeep
    NEW_MOUNTS, NEW_USERS, SET_DUMPABLE = 0x20000, 0x10000000, 4
    libc = ctypes.CDLL(None)
    assert libc.unshare(NEW_MOUNTS) == 0
    subprocess.run("mount --make-rprivate / && mount -t tmpfs shm /dev/shm", shell=True, check=True)

    def save(uid, **options):
        ckpt = tierkeep.Checkpointer(f"/dev/shm/run-{uid}", agent=False, disk_every=9, **options)
        step = found.step if (found := ckpt.restore({"user": uid})) else 0
        ckpt.save(step + 1, {"user": uid}).wait("ram")
        print(step, flush=True)
        os._exit(0)

    def as_root(uid, **options):
        if os.fork() == 0:
            os.setgid(uid)
            os.setuid(uid)
            libc.prctl(SET_DUMPABLE, 1, 0, 0, 0)
            assert libc.unshare(NEW_USERS) == 0
            pathlib.Path("/proc/self/setgroups").write_text("deny")
            for name in ("uid_map", "gid_map"):
                pathlib.Path("/proc/self", name).write_text(f"0 {uid} 1")
            save(uid, **options)
        assert os.wait()[1] == 0

    as_root(61001)
    as_root(61002, ram_dir="/dev/shm/tierkeep-0")  # The default of earlier releases.
    as_root(61003)
    for uid in (61001, 61002, 61003):
        as_root(uid)
"""


@pytest.mark.system
def test_users_who_are_each_root_in_a_container_share_dev_shm() -> None:
    job = python(REMAPPED, TIERKEEP_RAM_DIR="", TIERKEEP_STATE_DIR="/dev/shm")
    code, out, err = ended(job)
    assert (code, out.split()) == (0, list("000111")), err
