"""`tierkeep run --restarts` without `--folder`, on two nodes that are processes of this machine."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import ports
import processes
import pytest
from agents import COMMAND
from polling import until

pytestmark = pytest.mark.slow

#: Logs its start, and then runs what the test writes to its input.
SCRIPT = """
import os, signal, sys
from tierkeep._job import launcher
with launcher.training():
    print("started", flush=True)
    exec(sys.stdin.buffer.raw.readline())
"""

STOPS = (
    "import tierkeep; ckpt = tierkeep.Checkpointer(launcher.run()); "
    "[signal.raise_signal(signal.SIGUSR2) for step in ckpt.loop({'w': 0}, 9)]"
)


class Node:
    def __init__(self, run: Path, log: Path, words: list[str], flags: list[str]) -> None:
        self.log = log
        command = [COMMAND, "run", run, *flags, "--", sys.executable, "-c", SCRIPT, *words]
        with log.open("w") as out:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=out, stderr=out, text=True
            )

    @property
    def starts(self) -> int:
        return self.log.read_text().count("started")

    def wait_for_start(self, number: int) -> None:
        until(lambda: self.starts == number, self.log.read_text)

    def do(self, statement: str) -> None:
        print(statement, file=self.process.stdin, flush=True)


class Job:
    """Its arguments are those of torchrun with a rendezvous, which gives the nodes no ranks."""

    def __init__(self, run: Path) -> None:
        self.run = run
        self.port = ports.reserve()
        self.words = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{self.port - 100}"]
        self.flags = ["--restarts=2"]
        self.nodes: list[Node] = []

    def add_node(self, *words: str) -> Node:
        log = self.run.with_name(f"{len(self.nodes)}.log")
        self.nodes.append(node := Node(self.run, log, [*words, *self.words], self.flags))
        node.wait_for_start(1)
        return node


@pytest.fixture
def job(run: Path) -> Iterator[Job]:
    yield (job := Job(run))
    for node in job.nodes:
        node.process.kill()
        processes.ended(node.process)


@pytest.mark.parametrize("has_ranks", [False, True])
def test_failure_on_one_node_restarts_all(job: Job, has_ranks: bool) -> None:
    nodes = [job.add_node(*[f"--node-rank={rank}"][:has_ranks]) for rank in (0, 1)]
    nodes[1].do("os._exit(3)")
    for node in nodes:
        node.wait_for_start(2)
    for node in nodes:
        node.do("pass")
    assert [node.process.wait(60) for node in nodes] == [0, 0]


def test_no_node_restarts_after_one_was_stopped(job: Job) -> None:
    nodes = first, second = job.add_node(), job.add_node()
    first.do("os._exit(3)")  # After this restart, the nodes are known to have met.
    for node in nodes:
        node.wait_for_start(2)
    first.process.terminate()
    assert first.process.wait(60) == 143
    second.do("os._exit(3)")
    assert second.process.wait(60) == 3 and second.starts == 2


def test_ranks_that_stop_for_a_signal_of_their_own_are_not_restarted(job: Job) -> None:
    node = job.add_node("--nnodes=1")
    node.do(STOPS)
    assert node.process.wait(60) == 143 and node.starts == 1, node.log.read_text()


def test_replacement_of_a_lost_node_restarts_with_the_others(job: Job) -> None:
    first, lost = job.add_node(), job.add_node()
    first.do("os._exit(3)")
    lost.wait_for_start(2)
    first.wait_for_start(2)
    lost.process.kill()
    job.add_node().do("os._exit(3)")
    first.wait_for_start(3)


def test_nodes_that_could_not_meet_at_first_restart_together(job: Job) -> None:
    def has_socket(state: str) -> bool:
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        return any(row[1].endswith(f":{job.port:04X}") and row[3] == state for row in rows)

    listens, is_connected = "0A", "01"
    job.flags.append("--join-timeout=3s")
    first = job.add_node("--node-rank=0")
    until(lambda: not has_socket(listens), "the first meeting has failed")
    job.flags.pop()
    second = job.add_node("--node-rank=1")
    until(lambda: has_socket(is_connected), "the nodes meet")
    second.do("os._exit(3)")
    first.wait_for_start(2)


def test_node_that_cannot_meet_the_others_restarts_by_itself(job: Job) -> None:
    node = job.add_node("--nnodes=1:4")
    node.do("os._exit(3)")
    node.wait_for_start(2)
    assert "only this node restarts" in node.log.read_text()
