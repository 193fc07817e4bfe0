"""Nodes that platforms take away: each by its own order of events, with a training on them.

The orders are those of Karpenter's terminator, the cluster autoscaler's drain, the kubelet's
graceful shutdown (which GKE's spot nodes use) and AKS' automatic drain, by their sources and
manuals. What a node had in memory and on its disk is gone with it.
"""

from __future__ import annotations

import functools
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from polling import until
from test_node import Node

import tierkeep

pytestmark = pytest.mark.slow

TRAIN = """
import sys, time
import numpy, tierkeep

state = {"x": numpy.zeros(100_000)}
with tierkeep.Checkpointer(
    sys.argv[1], disk=sys.argv[2], every=5, disk_every=100_000, object_every=100_000
) as ckpt:
    ckpt.restore(state)
    for step in range(1, 100_000):
        state["x"][:] = step
        ckpt.step(step, state)
        if step == 20:
            print("trains", flush=True)
        if ckpt.stop_requested():
            print("stopped after", step, flush=True)
            break
        time.sleep(0.01)
"""


class Doomed:
    """A node with an agent and a trainer."""

    def __init__(self, place: Path, ram: Path) -> None:
        self.node, self.place = Node(place, ram), place
        self.node.start()
        assert self.node.agent is not None and self.node.agent.process is not None
        self.agent, self.api = self.node.agent.process, self.node.api
        self.bucket, self.disk = f"file://{place}/bucket/run", place / "disk"
        words = [sys.executable, "-c", TRAIN, self.bucket, str(self.disk)]
        env = os.environ | {"TIERKEEP_AGENT": str(self.node.agent.socket)}
        self.trainer = subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True)
        assert self.trainer.stdout is not None
        self.output = self.trainer.stdout
        assert self.output.readline() == "trains\n"

    @functools.cached_property
    def last(self) -> int:
        """The step that the trainer saved last, when it has ended."""
        return int(self.output.read().removeprefix("stopped after "))

    def ends(self, process: subprocess.Popen[str] | subprocess.Popen[bytes]) -> None:
        """A pod is told to end, and has time for it."""
        process.send_signal(signal.SIGTERM)
        process.wait(60)

    def close(self) -> None:
        for process in (self.trainer, self.agent):
            process.kill()
            process.wait()


def karpenter(node: Doomed) -> None:
    """Agents are evicted when all other pods are gone."""
    node.api.taint("karpenter.sh/disrupted")
    node.ends(node.trainer)
    node.ends(node.agent)


def autoscaler(node: Doomed) -> None:
    """Pods of DaemonSets are evicted with all others."""
    node.api.taint("ToBeDeletedByClusterAutoscaler")
    node.agent.send_signal(signal.SIGTERM)
    node.ends(node.trainer)
    node.agent.wait(60)


def spot_node_of_gke(node: Doomed) -> None:
    """Nothing is said before. All pods have the same 15 seconds, and are killed then."""
    end = time.monotonic() + 15
    node.agent.send_signal(signal.SIGTERM)
    node.trainer.send_signal(signal.SIGTERM)
    node.api.shut_down()
    for process in (node.trainer, node.agent):
        process.wait(end - time.monotonic())


def shutdown_with_critical_agents(node: Doomed) -> None:
    """With the class system-node-critical agents end after the trainers."""
    node.api.shut_down()
    node.ends(node.trainer)
    node.ends(node.agent)


def drain_of_aks(node: Doomed) -> None:
    """Agents are not told. The machine goes some time after the trainers."""
    taint = {"key": "remediator.kubernetes.azure.com/unschedulable", "effect": "NoSchedule"}
    node.api.spec(unschedulable=True, taints=[taint])
    node.ends(node.trainer)
    step = node.place / f"bucket/run/{node.last:020}"  # `latest_step` would also look in RAM.
    until(lambda: any(step.glob("*/CHECKPOINT.json")), "it is in the bucket")
    node.agent.kill()
    node.agent.wait()


def drain_for_an_upgrade(node: Doomed) -> None:
    """`kubectl drain --ignore-daemonsets`, as OpenShift and RKE2 do it, and a reboot."""
    node.api.spec(unschedulable=True)
    node.ends(node.trainer)
    node.api.shut_down()
    node.ends(node.agent)


ORDERS = (
    karpenter,
    autoscaler,
    spot_node_of_gke,
    shutdown_with_critical_agents,
    drain_of_aks,
    drain_for_an_upgrade,
)


@pytest.fixture
def doomed(tmp_path: Path, ram: Path) -> Iterator[Doomed]:
    node = Doomed(tmp_path, ram)
    yield node
    node.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("order", ORDERS, ids=lambda order: order.__name__)
def test_last_step_survives_the_removal_of_its_node(
    doomed: Doomed, order: Callable[[Doomed], None]
) -> None:
    order(doomed)
    shutil.rmtree(doomed.disk)
    shutil.rmtree(doomed.node.ram)
    assert tierkeep.latest_step(doomed.bucket) == doomed.last
    assert (tierkeep.load(doomed.bucket)["x"] == doomed.last).all()
