"""The scheduler: starts the ranks, kills them, and replaces lost nodes."""

from __future__ import annotations

import itertools
import os
import signal
from functools import partial
from pathlib import Path

from cluster import Node, create_network, mount_storage, shell, wait_until
from events import Events
from rank import train
from scenario import Scenario, Setting
from tools import TOOLS, Dlrover


class Job:
    """Create it only under `fork_isolated`. It records its events in `output`."""

    def __init__(self, scenario: Scenario, setting: Setting, root: Path, output: Path) -> None:
        self.scenario, self.setting, self.root, self.output = scenario, setting, root, output
        shell(f"mount -t tmpfs tmpfs '{root}'")
        create_network(root)
        self.folder = mount_storage(root, scenario.storage_mb_s) / "run"
        self.node_numbers = itertools.count()
        self.nodes = [Node(root, next(self.node_numbers), scenario) for _ in range(scenario.nodes)]
        self.savers: dict[Node, int] = {}
        self.trainers: dict[Node, int] = {}
        self.starts = 0

    def environment(self, rank: int) -> dict[str, str]:
        return {
            **dict.fromkeys(["RANK", "GROUP_RANK", "NODE_RANK"], str(rank)),
            **dict.fromkeys(["WORLD_SIZE", "GROUP_WORLD_SIZE", "NODE_NUM"], str(len(self.nodes))),
            "LOCAL_RANK": "0",
            "LOCAL_WORLD_SIZE": "1",
            "MASTER_ADDR": self.nodes[0].address,
            "MASTER_PORT": str(20_000 + 2 * self.starts),  # JAX takes the next one.
            "GLOO_SOCKET_IFNAME": "eth0",
        }

    def start(self, waits_for_saves: bool = False) -> Events:
        """Returns when all ranks have restored and verified the same step."""
        self.starts += 1
        events = Events(self.output / f"start-{self.starts}.jsonl", len(self.nodes))
        work = partial(train, self.scenario, self.setting, self.folder, events, waits_for_saves)
        for rank, node in enumerate(self.nodes):
            if node in self.savers:
                os.kill(self.savers[node], signal.SIGUSR1)
            elif TOOLS[self.setting.tool] is Dlrover:
                self.savers[node] = node.start(Dlrover.run_saver, self.environment(rank))
            self.trainers[node] = node.start(work, self.environment(rank))
        self.wait_for(events, "verified")
        if not events.times("restored"):
            raise RuntimeError("the ranks have restored different steps")
        return events

    def wait_for(self, events: Events, kind: str, step: int = 0) -> None:
        def is_recorded() -> bool:
            self.check_trainers()
            return step in events.times(kind)

        wait_until(is_recorded, f'the event "{kind}"', 150 + 10 * self.scenario.write_s)

    def check_trainers(self) -> None:
        for node, pid in self.trainers.items():
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                raise RuntimeError(f"the rank on {node.name} has failed")

    def kill(self, lost_ranks: tuple[int, ...]) -> None:
        """Agents and savers survive, except on lost nodes."""
        self.check_trainers()
        for pid in self.trainers.values():
            os.kill(pid, signal.SIGKILL)
        for lost_rank in lost_ranks:
            self.nodes[lost_rank].destroy()
            del self.trainers[self.nodes[lost_rank]]
            self.nodes[lost_rank] = Node(self.root, next(self.node_numbers), self.scenario)
        for node, pid in self.trainers.items():
            node.reap(pid)
