"""Agents with several network interfaces, checked by the byte counters of their links."""

from __future__ import annotations

import json
import subprocess
import sys
import time

import pytest
from lab import Lab, Node, run
from lab_jobs import needs_lab

pytestmark = pytest.mark.system

SHARD_BYTES = 32 << 20
TRAINER = f"""
import sys, numpy, tierkeep
state = dict(w=numpy.arange({SHARD_BYTES // 8}))
ckpt = tierkeep.Checkpointer(sys.argv[1], agent=sys.argv[2], disk_every=1000)
ckpt.restore(state)
for step, _ in enumerate(sys.stdin, 1):
    ckpt.save(step, state).wait("peer", 100)
    print("replicated", flush=True)
"""


def sent_bytes(node: Node) -> dict[str, int]:
    links = json.loads(run("ip", "-n", node.namespace, "-json", "-stats", "link"))
    return {link["ifname"]: link["stats64"]["tx"]["bytes"] for link in links}


@pytest.mark.long
def test_replicas_use_all_interfaces_and_survive_the_loss_of_one() -> None:
    needs_lab()
    with Lab(2) as lab:
        a, b = lab.nodes
        for net in (1, 2):
            link = f"eth{net}"
            peer = ("peer", "name", link, "netns", b.namespace)
            run("ip", "-n", a.namespace, "link", "add", link, "type", "veth", *peer)
            for host, node in enumerate(lab.nodes, 1):
                node.run("ip", "addr", "add", f"10.{net}.0.{host}/24", "dev", link)
                node.run("ip", "link", "set", link, "up")

        def limit(link: str, rate: str) -> None:
            shape = ("tbf", "rate", rate, "burst", "128kb", "latency", "1s")
            a.run("tc", "qdisc", "replace", "dev", link, "root", *shape)

        # Otherwise one thread could send all chunks before the others have started.
        limit("eth1", "300mbit")
        limit("eth2", "300mbit")
        a.start_agent(peer_addresses="10.1.0.1,10.2.0.1")
        b.start_agent(peer_addresses="10.1.0.2,10.2.0.2")
        lab.gathered(lab.nodes)
        command = (sys.executable, "-c", TRAINER, f"{lab.here}/disk/run", a.socket)
        trainer = a.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        def links_of_a_save(cut: str | None = None) -> set[str]:
            assert trainer.stdout is not None
            before = sent_bytes(a)
            print(file=trainer.stdin, flush=True)
            if cut:
                while sent_bytes(a)[cut] < before[cut] + 200_000 and trainer.poll() is None:
                    time.sleep(0.02)
                b.run("ip", "link", "set", cut, "down")
            assert trainer.stdout.readline() == "replicated\n", a.last_words()
            return {link for link, sent in sent_bytes(a).items() if sent > before[link] + (4 << 20)}

        assert links_of_a_save() == {"eth1", "eth2"}
        limit("eth2", "4mbit")
        assert links_of_a_save(cut="eth2") == {"eth0", "eth1"}
        assert links_of_a_save() == {"eth1"}
        assert a.log.read_text().count("could not reach n1 at 10.2.0.2") == 1
