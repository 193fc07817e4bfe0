"""An installed agent in a container keeps the files of a private job private."""

import os
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest
import repository
from agents import Agent

pytestmark = pytest.mark.system

#: Starts a command with umask 022, under a filter like the default one of container runtimes.
IN_CONTAINER = """
import errno, os, sys, old_kernel
os.umask(0o022)
seccomp = old_kernel.Filter()
seccomp.refuse("unshare", errno.EPERM)
seccomp.load()
os.execvp(sys.argv[1], sys.argv[1:])
"""

TRAIN = """
import sys, numpy, tierkeep
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    ckpt.save(1, {"x": numpy.zeros(2)}).wait("disk", 120)
"""


def test_agent_whose_threads_share_one_umask_denies_what_a_job_denies(
    tmp_path: Path, ram: Path
) -> None:
    path = [f"{name}={value}" for name, value in repository.python_path().items()]
    agent = Agent(ram, before=["env", *path, sys.executable, "-c", IN_CONTAINER])
    try:
        for umask, expected in ((0o022, {0o644, 0o755}), (0o077, {0o600, 0o700})):
            run = tmp_path / f"run-{umask:o}"
            env = os.environ | {"TIERKEEP_AGENT": str(agent.socket)}
            subprocess.run([sys.executable, "-c", TRAIN, run], env=env, umask=umask, check=True)
            files = [run, *run.glob("attempts/*"), *run.glob("0*/*"), *run.glob("0*/*/*")]
            assert {stat.S_IMODE(file.stat().st_mode) for file in files} == expected
    finally:
        agent.stop(signal.SIGKILL)
