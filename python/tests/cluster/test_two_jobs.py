"""Two jobs with the same path on different nodes (`lab`)."""

from __future__ import annotations

import subprocess
import sys

import pytest
from lab import Lab, Node
from lab_jobs import needs_lab

pytestmark = pytest.mark.system

# Saves a step for each line of input, and stays alive after a refusal.
TRAINER = """
import sys, numpy, tierkeep
state = {"w": numpy.zeros(8)}
ckpt = tierkeep.Checkpointer(sys.argv[1], timeouts_s={"lock_wait_s": 0}, fresh=sys.argv[2] == "1")
try:
    print(ckpt.restore(state), flush=True)
except tierkeep.FencedError as error:
    print(error, flush=True)
for step in sys.stdin:
    ckpt.save(int(step), state).wait("peer", 30)
    print("saved", flush=True)
"""


def start(node: Node, *, fresh: bool) -> subprocess.Popen[str]:
    script = (sys.executable, "-c", TRAINER, f"{node.lab.here}/disk/gpt", str(int(fresh)))
    command = ("env", f"TIERKEEP_AGENT={node.socket}", *script)
    return node.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def answer(trainer: subprocess.Popen[str], step: int | None = None) -> str:
    assert trainer.stdin is not None and trainer.stdout is not None
    if step is not None:
        print(step, file=trainer.stdin, flush=True)
    return trainer.stdout.readline().strip()


def test_a_refused_job_that_stays_alive_does_not_block_the_replicas_of_the_first() -> None:
    needs_lab()
    with Lab(2) as lab:
        for node in lab.nodes:
            node.start_agent()
        first = start(lab.nodes[0], fresh=False)
        assert (answer(first), answer(first, 1)) == ("None", "saved")
        second = start(lab.nodes[1], fresh=True)
        assert f"on node {lab.nodes[0].name}" in answer(second)
        assert answer(first, 2) == "saved"
