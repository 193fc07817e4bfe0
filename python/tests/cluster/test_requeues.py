"""A scheduler ends real jobs at random and starts them again on any nodes. Nobody intervenes.

`TIERKEEP_REQUEUES` is their number. A run has up to five, and `TIERKEEP_FIRST_RUN` skips to a run.
"""

import contextlib
import os
import random
import signal
import statistics
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from lab import Lab, Node
from nodes_job import PLACES, Job, cluster, store
from polling import until
from seeds import SEED
from servers import BUCKET

pytestmark = pytest.mark.long

REQUEUES = int(os.environ.get("TIERKEEP_REQUEUES") or 200)
FIRST_RUN = int(os.environ.get("TIERKEEP_FIRST_RUN") or 0)
EVERY, DISK_EVERY, OBJECT_EVERY = 3, 6, 18


@dataclass(frozen=True)
class Setup:
    place: str
    has_installed_agents: bool = False
    replicas: int | None = None

    def options(self, lab: Lab, name: str, keys: dict[str, str]) -> dict[str, Any]:
        """The places and the schedule. All else is the default."""
        run, disk, _ = PLACES[self.place]
        roots = {"shared": lab.root / "shared", "local": lab.here / "disk", "bucket": BUCKET}
        roots = {key: f"{root}/{name}" for key, root in roots.items()}
        options = {
            "run": run.format(**roots),
            "disk": disk and disk.format(**roots),
            "storage_options": run.startswith("s3") and keys,
            "replicas": self.replicas,
            "every": EVERY,
            "disk_every": (disk or "://" not in run) and DISK_EVERY,
            "object_every": "://" in run and OBJECT_EVERY,
        }
        return {key: value for key, value in options.items() if value}


SETUPS = [Setup("shared-folder", replicas=1)] + [
    Setup(place, has_installed_agents)
    for has_installed_agents in (False, True)
    for place in PLACES
    if place != "own-disks"
]
REQUEUES_A_RUN = min(5, max(1, REQUEUES // len(SETUPS)))


@contextlib.contextmanager
def shared_folder(lab: Lab) -> Iterator[None]:
    """One FUSE mount for the nodes that are added later. Installed agents do not expect other
    nodes on a local file system.
    """
    server, shared = lab.root / "server", lab.root / "shared"
    server.mkdir()
    shared.mkdir()
    with subprocess.Popen(["bindfs", "-f", server, shared]) as mount:
        try:
            until(shared.is_mount, "bindfs mounts the folder")
            yield
        finally:
            mount.terminate()


def undisturbed(steps: int) -> list[int]:
    weights = np.arange(1200)
    for step in range(1, steps + 1):
        weights = (31 * weights + weights.sum() + step) % 1_000_003
    return weights.tolist()


class Run:
    """One run, from its first job to its last."""

    def __init__(self, lab: Lab, number: int, keys: dict[str, str]) -> None:
        self.lab, self.random = lab, random.Random(f"{SEED} {number}")
        self.setup = SETUPS[number % len(SETUPS)]
        self.options = self.setup.options(lab, f"run{number}", keys)
        self.ram_ends_with_job = not self.setup.has_installed_agents and self.once_in(2)
        self.nodes: list[Node] = []
        self.away: list[Node] = []
        #: The newest step that was acknowledged in the bucket or the shared folder.
        self.durable = 0
        print(f"run {number}: {self.setup}, ram_ends_with_job={self.ram_ends_with_job}")

    def once_in(self, times: int) -> bool:
        return self.random.randrange(times) == 0

    def live(self, requeues: int, restore_s: list[float]) -> None:
        for node in self.lab.nodes:
            node.kill_all()
        for node in self.lab.nodes:
            self.boot(node)
        job, step, _ = self.start()
        for _ in range(requeues):
            self.interrupt(job, step)
            job, step, seconds = self.start()
            restore_s.append(seconds)
        job.each(f"train({step + DISK_EVERY})")
        self.check_weights(job, step + DISK_EVERY)
        job.close()

    def boot(self, node: Node) -> None:
        node.reboot()
        if self.setup.has_installed_agents:
            node.start_agent()

    def start(self) -> tuple[Job, int, float]:
        free = [node for node in self.lab.nodes if node not in self.away]
        if not (self.once_in(4) and self.nodes and {*self.nodes} <= {*free}):
            self.nodes = self.random.sample(free, self.random.choice([2, 3]))
        print(f"  starts on {[node.name for node in self.nodes]}", flush=True)
        agent = self.nodes[0].socket if self.setup.has_installed_agents else ""
        job = Job(self.nodes, "requeue_rank.py", TIERKEEP_AGENT=agent)
        steps, seconds = zip(*job.each(f"restore(**{self.options!r})"), strict=True)
        print(f"  resumes from {steps} in {max(seconds):.2f} s")
        assert len({*steps}) == 1 and steps[0] >= self.durable, (steps, self.durable)
        self.check_weights(job, steps[0])
        return job, steps[0], max(seconds)

    def check_weights(self, job: Job, step: int) -> None:
        assert np.concatenate(job.each("weights.tolist()")).tolist() == undisturbed(step)

    def interrupt(self, job: Job, step: int) -> None:
        """Lets the job train, and ends it at any moment."""
        end = self.random.choice(["kill", "sigterm", "stop", "loss", "loss+sigterm"])
        if self.once_in(3):
            level = "object" if "object_every" in self.options else "disk"
            step = (step // OBJECT_EVERY + 1) * OBJECT_EVERY
            job.each(f"train({step}, level={level!r})")
            self.durable = step
        job.each(f"train({step + 1}, stops={end == 'stop'})")
        job.send(f"train(10**9, stops={end == 'stop'})")
        time.sleep(self.random.uniform(0, 0.8))
        count = self.random.choice([1, self.random.randint(1, len(self.nodes))])
        lost = self.random.sample(self.nodes, count) if "loss" in end else []
        print(f"  {end}", *(node.name for node in lost), flush=True)
        for node in lost:
            node.cut()
        for node in lost:
            node.kill_all()
        if end == "stop":
            self.signal(signal.SIGTERM)
            (self.durable,) = {*job.values()}
        elif "sigterm" in end:
            self.signal(signal.SIGTERM)
            time.sleep(self.random.uniform(0, 1.5))
        while self.signal(signal.SIGKILL):
            time.sleep(0.01)
        job.kill()
        self.recover_nodes(lost)

    def signal(self, number: int) -> bool:
        """Signals all processes of the job, and so no installed agent. False if it has none."""
        installed = {process.pid for node in self.nodes for process in node.processes}
        pids = [pid for node in self.nodes for pid in node.pids() if pid not in installed]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return bool(pids)

    def recover_nodes(self, lost: list[Node]) -> None:
        """A lost node comes back now or some jobs later, with its disk or an empty one."""
        for node in self.nodes:
            if self.ram_ends_with_job and node not in lost:
                node.reboot()
        self.away += lost
        for node in list(self.away):
            if self.once_in(2) or len(self.lab.nodes) - len(self.away) < 3:
                if is_empty := self.once_in(2):
                    node.replace()
                print(f"  {node.name} is back with {'an empty' if is_empty else 'its'} disk")
                self.boot(node)
                self.away.remove(node)


@pytest.mark.timeout(600 + 30 * REQUEUES)
def test_requeued_jobs_end_with_the_weights_of_an_undisturbed_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    restore_s: list[float] = []
    failed: list[int] = []
    with cluster(0) as lab, shared_folder(lab), store(lab) as keys, capsys.disabled():
        lab.add(5)
        for number, left in enumerate(range(REQUEUES, 0, -REQUEUES_A_RUN), FIRST_RUN):
            try:
                Run(lab, number, dict(keys)).live(min(left, REQUEUES_A_RUN), restore_s)
            except AssertionError as error:
                failed.append(number)
                print(f"  FAILED: {error}")
        assert restore_s
        print(
            f"{len(restore_s)} requeues, {len(failed)} failed runs; restore() took "
            f"{statistics.median(restore_s):.2f} s at the median and {max(restore_s):.2f} s at most"
        )
    assert not failed, f"repeat with TIERKEEP_TEST_SEED={SEED} TIERKEEP_FIRST_RUN={failed[0]}"
