"""Jobs over the nodes of a lab, as a launcher runs them: ranks start, are killed, start again."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from lab import Lab, LabUnavailableError, Node, check
from lab_job import checksums
from polling import until
from processes import python_on_node
from servers import BUCKET

ENDLESS = 10**9  # Steps of a job that runs until it is killed.


def needs_lab() -> None:
    """Skips the test where there can be no lab, or fails it with `TIERKEEP_LAB=require`."""
    try:
        check()
    except LabUnavailableError as e:
        if os.environ.get("TIERKEEP_LAB") == "require":
            raise
        pytest.skip(f"NO LAB, nothing between nodes is tested: {e}")


class Truth:
    """What every rank's state is after each step."""

    def __init__(self, world: int, numbers: int) -> None:
        self._next = checksums(world, numbers)
        self._crcs: list[list[int]] = []

    def holds(self, report: dict[int, dict[str, Any]]) -> None:
        for rank, words in report.items():
            while len(self._crcs) <= words["step"]:
                self._crcs.append(next(self._next))
            assert words["crc"] == self._crcs[words["step"]][rank], words


class Launcher:
    """Starts ranks on one node. It is the scheduler's: it outlives what happens to the node."""

    def __init__(self, node: Node, inbox: queue.Queue[dict[str, Any]], script: str) -> None:
        self.node = node
        self._inbox = inbox
        # It has a process group of its own: after Ctrl-C, `Job.kill` still needs its answer.
        # Without the variable, each rank would warn that the nodes' addresses have no names.
        self._process = python_on_node(node.pid, Path(script), TORCH_CPP_LOG_LEVEL="ERROR")
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._inbox.put({"node": self.node.name, **json.loads(line)})

    def start(self, **options: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(options) + "\n")
        self._process.stdin.flush()

    def end(self) -> None:
        self._process.kill()
        self._process.wait(20)


class Job:
    """One run of some ranks, started as often as a test likes."""

    #: What forks the ranks on each node.
    script = str(Path(__file__).with_name("lab_job.py"))

    def __init__(
        self, lab: Lab, world: int, replicas: int = 1, run: str = "run", **options: Any
    ) -> None:
        self._run = run
        self.lab = lab
        self.world = world
        self.replicas = replicas
        self._options = options
        self._inbox: queue.Queue[dict[str, Any]] = queue.Queue()
        self._launchers: dict[str, Launcher] = {}
        self._port = 20000
        # Of this start.
        self.pids: dict[int, int] = {}
        self.resumed: dict[int, dict[str, Any]] = {}
        self.ended: dict[int, dict[str, Any]] = {}
        self.failed: list[dict[str, Any]] = []
        # The newest step that some rank was told to be on other nodes, ever.
        self.on_peers = 0
        # And in the bucket.
        self.in_bucket = 0
        # Each rank's saves that have come to their end, good or bad.
        self.saved: list[dict[str, Any]] = []

    def __enter__(self) -> Job:
        for node in self.lab.nodes:
            self._launcher(node)
        self._all_ready()
        return self

    def _all_ready(self) -> None:
        ready = 0
        while ready < len(self._launchers):
            ready += self._receive(180)["event"] == "ready"

    def __exit__(self, *_: object) -> None:
        self.kill()
        for launcher in self._launchers.values():
            launcher.end()

    def _launcher(self, node: Node) -> Launcher:
        if node.name not in self._launchers:
            self._launchers[node.name] = Launcher(node, self._inbox, self.script)
        return self._launchers[node.name]

    def _place(self) -> dict[str, Any]:
        return {"destination": f"{self.lab.here}/disk/{self._run}"}

    def start(self, nodes: list[Node], steps: int, **options: Any) -> None:
        """Starts all ranks, in turn on these nodes."""
        self._port += 1
        self.pids, self.resumed, self.ended, self.failed = {}, {}, {}, []
        for rank in range(self.world):
            self._launcher(nodes[rank % len(nodes)]).start(
                rank=rank,
                world=self.world,
                master=f"{nodes[0].address}:{self._port}",
                **self._place(),
                agent=nodes[0].socket,
                replicas=self.replicas,
                steps=steps,
                **{**self._options, **options},
            )
        self.until(lambda: len(self.pids) == self.world, 30, "ranks start")

    def kill(self) -> None:
        """Every rank dies at once."""
        for pid in self.pids.values():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        folders = [Path(f"/proc/{pid}") for pid in self.pids.values()]
        until(lambda: not any(map(Path.exists, folders)), "the end of the ranks", pause=0.005)
        self.pids = {}
        # Their last words come before these answers, so none is taken for the next start's.
        for launcher in self._launchers.values():
            launcher.start()
        self._all_ready()

    def _receive(self, within: float) -> dict[str, Any]:
        report = self._inbox.get(timeout=within)
        self._note(report)
        return report

    def _note(self, report: dict[str, Any]) -> None:
        match report["event"]:
            case "started":
                self.pids[report["rank"]] = report["pid"]
            case "resumed":
                self.resumed[report["rank"]] = report
            case "peer":
                self.on_peers = max(self.on_peers, report["step"])
            case "object":
                self.in_bucket = max(self.in_bucket, report["step"])
            case "saved":
                self.saved.append(report)
            case "end":
                self.ended[report["rank"]] = report
            case "failed":
                self.failed.append(report)

    def until(self, there: Any, within: float, what: str) -> None:
        """Listens until something is there."""

        def receive() -> Any:
            if not there():
                assert not self.failed, f"{what}: {self.failed}\n{self.logs()}"
                with contextlib.suppress(queue.Empty):
                    self._receive(1)
            return there()

        until(
            receive, lambda: f"{what}: {self.resumed} {self.ended}\n{self.logs()}", within, pause=0
        )

    def goes_on(self, steps: int = 1) -> None:
        """Listens until other nodes hold a step that is newer by so many."""
        wanted = self.on_peers + steps
        self.until(lambda: self.on_peers >= wanted, 90, "a newer step on peers")

    def listen(self, seconds: float) -> None:
        """Listens for so long."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            try:
                self._receive(left)
            except queue.Empty:
                return

    def has_resumed(self, within: float = 60) -> int:
        """Where all ranks went on."""
        self.until(lambda: len(self.resumed) == self.world, within, "ranks resume")
        steps = {report["step"] for report in self.resumed.values()}
        assert len(steps) == 1, self.resumed
        return int(steps.pop())

    def has_ended(self, within: float = 120) -> None:
        self.until(lambda: len(self.ended) == self.world, within, "ranks end")

    def logs(self) -> str:
        """The ends of all agents' logs."""
        tail = "\n".join
        logs = ((n.name, n.log.read_text().splitlines()[-12:]) for n in self.lab.nodes)
        return "\n".join(f"--- {name}\n{tail(lines)}" for name, lines in logs)


class BucketJob(Job):
    """One whose run is in a bucket, behind the disks of the nodes or without them."""

    def __init__(
        self, lab: Lab, world: int, options: dict[str, str], has_disk: bool, **overrides: Any
    ):
        super().__init__(lab, world, has_disk=has_disk, **overrides)
        self.url = f"s3://{BUCKET}/{lab.word}-{has_disk}/run"
        self._bucket: dict[str, Any] = {"storage_options": options}
        if has_disk:
            self._bucket["disk"] = f"{lab.here}/disk"

    def _place(self) -> dict[str, Any]:
        return {"destination": self.url, "bucket": self._bucket}


def copies(nodes: list[Node], step: int, world: int) -> list[int]:
    """How many nodes hold each rank's shard of a step in RAM, whole as it seems."""
    found = [0] * world
    for node in nodes:
        listing = node.run("sh", "-c", f"ls -1 {node.lab.here}/ram/tierkeep/*/{step:020}/* || true")
        for rank in range(world):
            names = (f"rank-{rank:06}.json", f"rank-{rank:06}-")
            found[rank] += all(name in listing for name in names)
    return found
