"""Jobs and agents of the last release are upgraded to this build: `make test-upgrade`.

The two speak different protocols. So a job has to stop for the upgrade, and one that meets the
other release must get an error. In neither case may a checkpoint be lost.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import lab_release
import pytest
from lab import COMMAND, Lab, Node
from lab_job import expected
from lab_jobs import copies
from nodes_job import Job, agents, cluster
from repository import last_release

pytestmark = [pytest.mark.heartbeats, pytest.mark.long]

WORLD = 3
#: The newest steps of the old job on disk and in RAM.
ON_DISK, NEWEST = 4, 6
#: Longer than a test may take, so an error that only follows a timeout fails the test.
LONG_WAITS = dict.fromkeys(["lock_wait_s", "attempt_wait_s", "slot_wait_s", "peer_wait_s"], 3600)


class Upgrade:
    """One run on three nodes, each with one rank."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.nodes = lab, lab.nodes
        self.run = f"{lab.here}/disk/run"
        self.options: dict[str, Any] = {"disk_every": ON_DISK, "timeouts_s": LONG_WAITS}
        self.level = "peer"
        self.job: Job | None = None

    def install_old_agents(self) -> None:
        for node in self.nodes:
            node.program = str(lab_release.command(last_release()))
        self.lab.start_agents()
        self.options |= {"agent": self.nodes[0].socket, "replicas": 1}

    def install_new_agents(self, nodes: list[Node]) -> None:
        """One after the other, as a rolling update does."""
        for node in nodes:
            node.kill(signal.SIGTERM)
            node.program = COMMAND
            node.start_agent()
        if all(node.program == COMMAND for node in self.nodes):
            self.lab.gathered(self.nodes)

    def launch(self, *, is_old: bool, nodes: list[Node] | None = None) -> Job:
        self.kill_job()
        package = str(lab_release.package(last_release()))
        variables = {"PYTHONPATH": package} if is_old else {}
        self.job = Job(nodes or self.nodes, "upgrade_rank.py", **variables)
        assert {path.startswith(package) for path in self.job.each("tierkeep.__file__")} == {is_old}
        return self.job

    def kill_job(self) -> None:
        if self.job:
            self.job.kill()
        self.job = None

    @property
    def restore(self) -> str:
        return f"restore({self.run!r}, **{self.options!r})"

    def train_old_job(self) -> Job:
        job = self.launch(is_old=True)
        job.each(self.restore)
        for step in range(1, NEWEST + 1):
            job.each(f"train({'disk' if step == ON_DISK else self.level!r})")
        return job

    def crash(self) -> None:
        """Ends all agents before the job, so that none writes its newest step to disk."""
        for node in self.nodes:
            for pid in node.pids():
                os.kill(pid, signal.SIGSTOP)
        for node in self.nodes:
            node.kill_all()
        self.kill_job()
        files = "".join(node.run("find", self.run, "-name", "*.safetensors") for node in self.nodes)
        assert f"{ON_DISK:020}" in files and f"{NEWEST:020}" not in files

    def assert_new_job_resumes(self, tier: str = "ram") -> None:
        """It loses no step, and reaches the weights of a job without checkpoints."""
        job, truth = self.launch(is_old=False), expected(WORLD, NEWEST + 2)
        assert job.each(self.restore) == [[NEWEST, tier]] * WORLD
        assert job.each("state.crc()") == truth[NEWEST]
        job.each(f"train({self.level!r})")
        job.each("train('disk')")
        assert job.each("state.crc()") == truth[-1]
        job.each("ckpt.close()")


@pytest.fixture
def upgrade() -> Iterator[Upgrade]:
    with cluster(WORLD) as lab:
        yield (made := Upgrade(lab))
        made.kill_job()


def assert_errors_ask_for_an_upgrade(job: Job, expression: str) -> None:
    began = time.monotonic()
    errors = job.errors(expression)
    print(f"after {time.monotonic() - began:.1f} s:", *errors, sep="\n  ")
    for error in errors:
        assert "upgrade" in error.lower() and "protocol" in error


# -- the upgrade as it is documented ---------------------------------------------------------


@pytest.mark.parametrize(("stop", "tier"), [("killed", "ram"), ("closed", "disk")])
def test_stopped_job_resumes_after_the_upgrade(upgrade: Upgrade, stop: str, tier: str) -> None:
    """A job that closes frees its RAM."""
    upgrade.install_old_agents()
    job = upgrade.train_old_job()
    if stop == "closed":
        job.each("ckpt.close()")
    upgrade.kill_job()
    upgrade.install_new_agents(upgrade.nodes)
    upgrade.assert_new_job_resumes(tier)


@pytest.mark.parametrize("lost", [None, 0, 1])
@pytest.mark.parametrize("kind", ["installed", "of the job"])
def test_new_agents_adopt_a_step_that_is_only_in_ram(
    upgrade: Upgrade, kind: str, lost: int | None
) -> None:
    """The rank of a lost node needs a replica that the last release has made."""
    if kind == "installed":
        upgrade.install_old_agents()
    upgrade.train_old_job()
    upgrade.crash()
    if lost is not None:
        upgrade.nodes[lost].replace()
    if kind == "installed":
        upgrade.install_new_agents(upgrade.nodes)
    upgrade.assert_new_job_resumes()


def test_new_job_replaces_the_agents_that_an_old_job_has_left_running(upgrade: Upgrade) -> None:
    upgrade.train_old_job()
    upgrade.kill_job()
    assert all(map(agents, upgrade.nodes))
    upgrade.assert_new_job_resumes()


def test_job_without_agents_resumes_a_step_that_is_only_in_ram(upgrade: Upgrade) -> None:
    upgrade.run, upgrade.level = f"{upgrade.lab.root}/shared/run", "ram"
    upgrade.options["agent"] = False
    upgrade.train_old_job()
    upgrade.crash()
    upgrade.assert_new_job_resumes()


# -- an upgrade that is only half done -------------------------------------------------------


def test_old_job_is_refused_by_new_agents(upgrade: Upgrade) -> None:
    upgrade.install_old_agents()
    upgrade.train_old_job()
    upgrade.crash()
    upgrade.install_new_agents(upgrade.nodes)
    assert_errors_ask_for_an_upgrade(upgrade.launch(is_old=True), upgrade.restore)
    upgrade.assert_new_job_resumes()


def test_old_job_fails_if_its_agents_are_upgraded_under_it(upgrade: Upgrade) -> None:
    upgrade.install_old_agents()
    job = upgrade.train_old_job()
    upgrade.install_new_agents(upgrade.nodes)
    assert_errors_ask_for_an_upgrade(job, "train('peer')")
    upgrade.assert_new_job_resumes()


@pytest.mark.parametrize("upgraded", [[], [0], [1, 2]], ids=["none", "rank 0's", "the others"])
def test_new_job_is_refused_until_all_agents_are_upgraded(
    upgrade: Upgrade, upgraded: list[int]
) -> None:
    upgrade.install_old_agents()
    upgrade.train_old_job()
    upgrade.crash()
    upgrade.lab.start_agents()
    upgrade.install_new_agents([upgrade.nodes[index] for index in upgraded])
    assert_errors_ask_for_an_upgrade(upgrade.launch(is_old=False), upgrade.restore)
    upgrade.kill_job()
    upgrade.install_new_agents([node for node in upgrade.nodes if node.program != COMMAND])
    upgrade.assert_new_job_resumes()


def test_new_job_does_not_skip_a_replica_that_an_old_agent_holds(upgrade: Upgrade) -> None:
    """That agent's node has no rank, so only the other agents can notice it."""
    upgrade.install_old_agents()
    upgrade.train_old_job()
    upgrade.crash()
    lost, *others = upgrade.nodes
    lost.replace()
    (holder,) = [node for node in others if copies([node], NEWEST, WORLD)[0]]
    (other,) = [node for node in others if node is not holder]
    upgrade.lab.start_agents()
    upgrade.install_new_agents([lost, other])
    job = upgrade.launch(is_old=False, nodes=[lost, other, other])
    assert_errors_ask_for_an_upgrade(job, upgrade.restore)
    upgrade.kill_job()
    upgrade.install_new_agents([holder])
    upgrade.assert_new_job_resumes()
