"""Runs a script as the ranks of a job of torch on this machine."""

import os
import subprocess
import sys

import ports
from repository import python_path


def job(script, *arguments, world, code=0):
    """Returns what the last rank has printed, and what all ranks have logged."""
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports.reserve())} | python_path()
    ranks = [
        subprocess.Popen(
            [sys.executable, script, *arguments],
            env={**os.environ, **place, "WORLD_SIZE": str(world), "RANK": str(rank)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in range(world)
    ]
    outputs = [rank.communicate(timeout=300) for rank in ranks]
    log = "".join(err for _, err in outputs)
    assert [rank.returncode for rank in ranks] == [code] * world, log
    return outputs[-1][0].splitlines(), log
