"""Starts a job's ranks and agents on the nodes of a lab, and steps the ranks together."""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from lab import Lab
from remote import Remote


@dataclass(frozen=True)
class Layout:
    nodes: int
    ranks: int
    agents: Literal["job", "installed"] | None = None
    shares_folder: bool = False


LAYOUTS = {
    "one-rank": Layout(1, 1),
    "one-node": Layout(1, 2),
    "job-agents": Layout(2, 2, "job"),
    "installed-agents": Layout(2, 2, "installed"),
    "shared": Layout(2, 2, shares_folder=True),
    "shared-job-agents": Layout(2, 2, "job", shares_folder=True),
    "shared-installed-agents": Layout(2, 2, "installed", shares_folder=True),
}


@dataclass(frozen=True)
class Job:
    lab: Lab
    layout: Layout
    rank_mib: int
    ranks: list[Remote]

    @property
    def node_bytes(self) -> int:
        return self.rank_mib * 2**20 * self.layout.ranks // self.layout.nodes

    @property
    def disk(self) -> str:
        return f"{self.lab.root if self.layout.shares_folder else self.lab.here}/disk"

    def each(self, method: str, *args: object) -> list[Any]:
        for rank in self.ranks:
            rank.send(method, *args)
        return [rank.receive() for rank in self.ranks]

    @contextlib.contextmanager
    def new_run(self, parent: str, **settings: object) -> Iterator[None]:
        if self.layout.agents == "installed":
            settings["agent"] = self.lab.nodes[0].socket
        if self.layout.agents == "job" and self.layout.shares_folder:
            settings["replicas"] = 1
        self.each("open", f"{parent}/{uuid.uuid4().hex}", settings)
        yield
        self.each("close")

    def train(self, steps: range, interval_s: float, level: str | None = None) -> list[float]:
        """Saves each step. Returns the seconds of each save on its slowest rank."""
        seconds = []
        for step in steps:
            end = time.monotonic() + interval_s
            self.each("update", step)
            time.sleep(max(0, end - time.monotonic()))
            seconds.append(max(self.each("save", step, level)))
        return seconds

    def steps_in(self, level: str) -> int:
        """How many steps have reached a tier so far."""
        return int(self.ranks[0].call("steps_in", level))


def start_rank(lab: Lab, mib: int, rank: int = 0, world_size: int = 1) -> Remote:
    variables = [f"TIERKEEP_STATE_DIR={lab.here}/state", "GLOO_SOCKET_IFNAME=eth0"]
    variables += [f"RANK={rank}", f"WORLD_SIZE={world_size}", "MASTER_ADDR=n0", "MASTER_PORT=29500"]
    variables += [f"LOCAL_WORLD_SIZE={world_size // len(lab.nodes)}"]
    return Remote(lab.nodes[rank % len(lab.nodes)].command("env", *variables), "rank.py", mib)


def roomy_lab(nodes: int, mib: int) -> Lab:
    """A lab with enough shared memory for all further slots."""
    return Lab(nodes, ram_mib=1024 + 32 * mib)


@contextlib.contextmanager
def start_job(layout: Layout, mib: int) -> Iterator[Job]:
    with roomy_lab(layout.nodes, mib) as lab, contextlib.ExitStack() as stack:
        if layout.agents == "installed":
            lab.start_agents()
        ranks = (start_rank(lab, mib, rank, layout.ranks) for rank in range(layout.ranks))
        job = Job(lab, layout, mib, [stack.enter_context(rank) for rank in ranks])
        if layout.nodes > 1 and layout.agents != "installed":
            job.each("join_group")
        yield job
