"""An agent that watches its own Node: it leaves by the cluster's word, and is held while it has
what no bucket has.
"""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest
import servers
from agents import COMMAND, Agent
from api_server import ApiServer
from polling import until

import tierkeep

pytestmark = pytest.mark.slow

HELD = {
    "cluster-autoscaler.kubernetes.io/scale-down-disabled": "true",
    "karpenter.sh/do-not-disrupt": "true",
    "tierkeep.dev/held": "it has state of a training run that no bucket has",
}


class Node:
    """An agent on a node, its API server, and a run with a bucket."""

    def __init__(self, tmp_path: Path, ram: Path) -> None:
        self.api = ApiServer(tmp_path / "api", "gpu-1")
        self.tmp_path, self.ram = tmp_path, ram
        self.agent: Agent | None = None
        self.ckpts: list[tierkeep.Checkpointer] = []

    def start(self, *settings: str) -> Agent:
        self.agent = Agent(self.ram, *self.api.settings(*settings))
        return self.agent

    def status(self, *more: str) -> dict[str, Any]:
        assert self.agent is not None
        ask = [COMMAND, "status", "--json", "--agent", str(self.agent.socket), *more]
        status: dict[str, Any] = json.loads(subprocess.check_output(ask))
        return status

    def leaving(self) -> str | None:
        why: str | None = self.status()["leaving"]
        return why

    def open(self, **more: Any) -> tierkeep.Checkpointer:
        assert self.agent is not None
        ckpt = tierkeep.Checkpointer(
            f"file://{self.tmp_path}/bucket/run", disk=self.tmp_path / "disk",
            agent=str(self.agent.socket), **more,
        )  # fmt: skip
        self.ckpts.append(ckpt)
        return ckpt

    def rank(self) -> dict[str, Any]:
        [rank] = self.status()["ranks"]
        return dict(rank)

    def close(self) -> None:
        for ckpt in self.ckpts:
            with contextlib.suppress(tierkeep.errors.TierkeepError):  # Its agent is gone.
                ckpt.close()
        if self.agent is not None and self.agent.process is not None:
            self.agent.stop(signal.SIGKILL)


@pytest.fixture
def node(tmp_path: Path, ram: Path) -> Iterator[Node]:
    node = Node(tmp_path, ram)
    yield node
    node.close()


def save(ckpt: tierkeep.Checkpointer, step: int) -> None:
    ckpt.save(step, {"x": numpy.full(100_000, step)}).wait("ram", 60)


def test_cordoned_node_flushes_the_newest_step_and_recovers_on_uncordon(
    node: Node,
) -> None:
    agent = node.start("--http", "127.0.0.1:0")
    ckpt = node.open(disk_every=1000, object_every=1000)
    save(ckpt, 1)
    assert node.leaving() is None
    assert (node.rank()["disk_step"], node.rank()["object_step"]) == (None, None)
    node.api.spec(unschedulable=True)
    until(lambda: node.leaving() == "it is cordoned", "it leaves")
    until(lambda: node.rank()["object_step"] == 1, "the bucket has it")
    save(ckpt, 2)
    until(lambda: node.rank()["object_step"] == 2, "the bucket has the next one")
    ask = [COMMAND, "status", "--agent", str(agent.socket)]
    assert "leaving the cluster: it is cordoned\n" in subprocess.check_output(ask, text=True)
    node.api.spec()
    until(lambda: node.leaving() is None, "it stays")
    node.api.taint("example.com/other", "karpenter.sh/disrupted")
    until(lambda: "Karpenter takes it down" in (node.leaving() or ""), "Karpenter")
    node.api.delete()
    until(lambda: node.leaving() == "its Node was deleted", "it was deleted")
    ckpt.close()
    assert agent.stop(signal.SIGTERM) == 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("sign", ["karpenter.sh/disrupted", "its host is shutting down"])
def test_agent_on_a_terminating_node_uploads_the_last_save(
    node: Node, tmp_path: Path, sign: str
) -> None:
    """Karpenter and the autoscaler evict agents with the trainers, or before them."""
    agent = node.start()
    assert agent.process is not None
    ckpt = node.open(disk_every=1000, object_every=1000)
    save(ckpt, 1)
    if sign.startswith("karpenter"):
        node.api.taint(sign)
        until(lambda: node.leaving() is not None, "it leaves")
        agent.process.send_signal(signal.SIGTERM)
    else:  # The kubelet stops all pods and reports that at the same moment.
        agent.process.send_signal(signal.SIGTERM)
        node.api.shut_down()
    until(lambda: "which may save once more" in agent.log.read_text(), "it says why it stays")
    save(ckpt, 2)
    assert agent.process.poll() is None
    ckpt.close()
    assert agent.process.wait(40) == 0
    assert "the newest steps of all ranks are safe" in agent.log.read_text()
    assert list((tmp_path / "bucket").glob("run/*2/*/CHECKPOINT.json"))


def test_agent_upgrade_on_a_cordoned_node_does_not_wait_for_trainers(node: Node) -> None:
    agent = node.start()
    save(node.open(), 1)
    node.api.spec(unschedulable=True)
    until(lambda: node.leaving() == "it is cordoned", "it leaves")
    assert agent.stop(signal.SIGTERM) == 0
    assert "the agent stops when the trainers have ended" not in agent.log.read_text()


@pytest.mark.long
def test_api_server_outage_changes_nothing_and_later_updates_apply(node: Node) -> None:
    agent = node.start()
    node.api.spec(unschedulable=True)
    until(lambda: node.leaving() is not None, "it leaves")
    node.api.stop()
    until(lambda: "could not learn from the API server" in agent.log.read_text(), "it was noticed")
    assert node.leaving() == "it is cordoned"
    node.api.spec()
    node.api.start()
    until(lambda: node.leaving() is None, "it stays")
    assert agent.log.read_text().count("could not learn from the API server") == 1


def test_untrusted_api_server_is_rejected(node: Node, tmp_path: Path) -> None:
    """One whose certificate another authority has signed gets neither the token nor a word in."""
    other = ApiServer(tmp_path / "other", "gpu-1")
    other.spec(unschedulable=True)
    settings = node.api.settings()
    settings[settings.index(node.api.url)] = other.url
    node.agent = agent = Agent(node.ram, *settings)
    until(lambda: "certificate" in agent.log.read_text(), "it was refused")
    assert node.leaving() is None
    assert (other.asked, other.strangers) == ({}, 0)


@pytest.mark.long
def test_node_topology_comes_from_labels_and_survives_an_agent_restart(
    node: Node, tmp_path: Path
) -> None:
    key = tmp_path / "key"
    key.write_text("0123456789abcdef0123456789abcdef")
    node.api.label(topology__zone="a", rack="r1")
    gossip = [
        "--gossip",
        f"127.0.0.1:{servers.ports(1)[0]}",
        "--cluster-key",
        str(key),
        "--insecure",
    ]
    names = ["--node-labels", "zone=topology/zone,rack=rack", "--labels", "rack=mine"]
    agent = node.start(*gossip, *names)

    def member() -> dict[str, Any]:
        [member] = node.status("--cluster")["members"]
        return dict(member)

    assert member()["labels"] == {"zone": "a", "rack": "mine"}, "what was given counts more"
    node.api.label(topology__zone="b")
    until(lambda: member()["labels"]["zone"] == "b", "it moved")
    node.api.taint("ToBeDeletedByClusterAutoscaler")
    until(lambda: "autoscaler" in (member()["leaving"] or ""), "others hear of it")
    node.api.stop()
    agent.stop(signal.SIGTERM)
    agent.start()
    assert member()["labels"]["zone"] == "b"
    assert "before the agent restarted" in agent.log.read_text()


def test_node_removal_is_blocked_while_a_checkpoint_is_not_uploaded(node: Node) -> None:
    node.api.annotate("karpenter.sh/do-not-disrupt", "true")
    node.start()
    mine = {"karpenter.sh/do-not-disrupt": "true"}
    ckpt = node.open(object_every=1000)
    save(ckpt, 1)
    until(lambda: node.api.annotations() == HELD, "it is held")
    node.api.spec(unschedulable=True)  # All that is there goes to the bucket.
    until(lambda: node.rank()["object_step"] == 1, "the bucket has it")
    assert node.api.annotations() == HELD, "it trains: the next step is not there yet"
    ckpt.close()
    until(lambda: node.api.annotations() == mine, "it is let go")
    node.api.spec()
    until(lambda: node.leaving() is None, "it stays")
    ckpt = node.open(object_every=1000)
    ckpt.restore({"x": numpy.zeros(100_000, int)})
    save(ckpt, 2)
    until(lambda: node.api.annotations() == HELD, "it is held again")
    agent = node.agent
    assert agent is not None
    agent.stop(signal.SIGTERM)
    assert node.api.annotations() == mine, "nobody would take it back after an uninstall"
    agent.start()
    until(lambda: node.api.annotations() == HELD, "the next agent holds it")


def test_node_removal_block_expires_and_respects_annotations_set_by_others(node: Node) -> None:
    agent = node.start("--node-hold", "4s")
    ckpt = node.open(object_every=1000)
    save(ckpt, 1)
    until(lambda: node.api.annotations() == HELD, "it is held")
    until(lambda: node.api.annotations() == {}, "nothing moves")
    key = "cluster-autoscaler.kubernetes.io/scale-down-disabled"
    node.api.annotate(key, "false")
    save(ckpt, 2)
    until(lambda: "another client has set" in agent.log.read_text(), "a warning")
    assert node.api.annotations() == {key: "false"}


def test_agent_never_blocks_node_removal_if_the_time_limit_for_that_is_zero(node: Node) -> None:
    node.start("--node-hold", "0s")
    save(node.open(object_every=1000), 1)
    # With a hold time, an agent would now keep an earlier agent's annotation and add the others.
    node.api.annotate("tierkeep.dev/held", HELD["tierkeep.dev/held"], manager="tierkeep-agent")
    until(lambda: node.api.annotations() == {}, "it withdraws the annotation")
    assert node.rank()["object_step"] is None
    patches = [count for what, count in node.api.asked.items() if what.startswith("PATCH")]
    assert patches == [1], node.api.asked


@pytest.mark.parametrize("is_tmpfs", [False, True])
def test_folder_on_tmpfs_does_not_survive_a_power_cut(node, is_tmpfs):
    agent = node.start()
    with tempfile.TemporaryDirectory(dir="/dev/shm" if is_tmpfs else "/var/tmp") as folder:
        node.ckpts.append(ckpt := tierkeep.Checkpointer(f"{folder}/run", agent=str(agent.socket)))
        ckpt.save(5, {"w": numpy.zeros(4)}).wait("disk")
        ask = [COMMAND, "status", "--agent", str(agent.socket)]
        rows = subprocess.run(ask, capture_output=True, text=True).stdout.splitlines()
        ckpt.close()
    power = next(row for row in rows if row.split()[:1] == ["power"])
    assert ("step 5" in power) != is_tmpfs, power
