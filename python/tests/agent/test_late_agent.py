"""Trainers that start before their node's agent. Each node has its own /run (`lab`)."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from lab import Lab, Node
from lab_jobs import needs_lab

pytestmark = pytest.mark.system

TRAINER = """
import logging, sys, numpy, tierkeep
logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(message)s")
state = {"w": numpy.zeros(8)}
timeouts = {"attempt_wait_s": float(sys.argv[2]), "lock_wait_s": 0}
with tierkeep.Checkpointer(sys.argv[1], timeouts_s=timeouts) as ckpt:
    print("created", flush=True)
    found = ckpt.restore(state)
    step = found.step if found else 0
    ckpt.save(step + 1, state).wait(sys.argv[3], 60)
    print("resumed from", step, "with an agent" if ckpt.settings["agent"] else "embedded")
"""


@pytest.fixture
def nodes() -> Iterator[Lab]:
    needs_lab()
    with Lab(2) as made:
        for node in made.nodes:
            link = f"mkdir /run/tierkeep && ln -s {node.socket} /run/tierkeep/agent.sock"
            node.run("sh", "-c", f"mount -t tmpfs run /run && {link}")
        yield made


def train(node: Node, level: str, *variables: str, wait_s: float = 60) -> subprocess.Popen[str]:
    here = node.lab.here
    env = ("env", "-u", "TIERKEEP_AGENT", f"TIERKEEP_RAM_DIR={here}/ram/embedded", *variables)
    script = (sys.executable, "-c", TRAINER, f"{here}/disk/gpt", str(wait_s), level)
    return node.start(*env, *script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def rank(nodes: Lab, number: int) -> subprocess.Popen[str]:
    return train(nodes.nodes[number], "peer", f"RANK={number}", "WORLD_SIZE=2")


def read_until(trainer: subprocess.Popen[str], words: str) -> None:
    assert trainer.stdout is not None
    lines = []
    for line in trainer.stdout:
        if words in line:
            return
        lines.append(line)
    pytest.fail(f"no {words!r} in:\n{''.join(lines)}")


def test_process_with_an_auth_token_waits_for_its_agent_and_requires_it(nodes: Lab) -> None:
    node = nodes.nodes[0]
    (node.root / "token").write_text("token")
    token = f"TIERKEEP_TOKEN_FILE={nodes.here}/token"
    impatient = train(node, "disk", token, wait_s=0.2)
    read_until(impatient, "a pod with a token needs its agent")
    assert impatient.wait(60) == 1
    assert not (node.root / "disk/gpt").exists()

    trainer = train(node, "disk", token)
    read_until(trainer, "waiting for this node's agent")
    node.start_agent(gossip="off", insecure="false")
    read_until(trainer, "resumed from 0 with an agent")


def test_ranks_use_an_agent_that_starts_after_them(nodes: Lab) -> None:
    first, second = nodes.nodes
    first.start_agent()
    ranks = [rank(nodes, 0), rank(nodes, 1)]
    read_until(ranks[1], "no agent listens")
    second.start_agent()
    for trainer in ranks:
        read_until(trainer, "resumed from 0 with an agent")
        assert trainer.wait(60) == 0

    first.lose()
    first.reboot()
    ranks = [rank(nodes, 0), rank(nodes, 1)]
    read_until(ranks[0], "created")
    first.start_agent()
    for trainer in ranks:
        read_until(trainer, "resumed from 1 with an agent")


@pytest.mark.parametrize("options", ["size=1m", "ro"])
def test_a_full_or_read_only_disk_does_not_keep_the_agent_from_starting(
    nodes: Lab, options: str
) -> None:
    node, disk = nodes.nodes[0], f"{nodes.here}/disk"
    node.run("mount", "-t", "tmpfs", "-o", options, "disk", disk)
    doctor = (node.program, "doctor", "--ram-dir", f"{nodes.here}/ram/doctor", f"{disk}/.doctor")
    assert subprocess.run(node.command(*doctor), capture_output=True, check=False).returncode == 1
    assert re.search(r"^warning +disk +could not", node.run(*doctor, "--for-agent"), re.MULTILINE)


def test_job_with_replicas_needs_its_agent_only_if_it_refuses_older_steps(nodes: Lab) -> None:
    node = nodes.nodes[0]
    nodes.start_agents()
    assert train(node, "disk").wait(60) == 0
    node.lose()
    node.reboot()
    refused = train(node, "disk", "TIERKEEP_ACCEPT_OLDER=0", wait_s=0.2)
    read_until(refused, "start the agents before the job")
    assert refused.wait(60) == 1
    read_until(train(node, "disk", wait_s=0.2), "resumed from 1 embedded")
