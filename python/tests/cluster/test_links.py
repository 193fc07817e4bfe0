"""A run's path has a symbolic link, which may lead elsewhere on another node or at a later time."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import Lab
from nodes_job import Job, cluster

import tierkeep

pytestmark = pytest.mark.system


@pytest.fixture
def lab() -> Iterator[Lab]:
    with cluster(2) as lab:
        yield lab


def point(link: Path, name: str) -> None:
    link.with_name(name).mkdir()
    link.unlink(missing_ok=True)
    link.symlink_to(name)


def steps(run: Path) -> list[int]:
    return [info.step for info in tierkeep.steps(run)]


@pytest.mark.parametrize(
    "agents",
    [
        "installed",
        pytest.param("job", marks=pytest.mark.long),
        pytest.param("off", marks=pytest.mark.long),
    ],
)
def test_job_stays_in_its_run_if_the_link_is_pointed_at_that_of_a_second_job(
    lab: Lab, agents: str
) -> None:
    if agents == "installed":
        lab.start_agents()
    agent = str(lab.nodes[0].socket) if agents == "installed" else agents
    link, level = lab.root / "current", "ram" if agents == "off" else "peer"
    jobs = [Job(lab.nodes, TIERKEEP_AGENT=agent, TIERKEEP_LOCK_WAIT_S="5") for _ in range(2)]
    for job, name, step in zip(jobs, ("first", "second"), (1, 11), strict=True):
        point(link, name)
        assert job.restore(link, keep_last=5) == 0
        job.save(step, "disk")
    for job, step in zip(jobs, (2, 12), strict=True):
        job.save(step, level)
    for job in jobs:
        job.close()
    assert (steps(lab.root / "first"), steps(lab.root / "second")) == ([1, 2], [11, 12])


@pytest.mark.long
def test_link_may_lead_to_another_folder_on_each_node(lab: Lab) -> None:
    lab.start_agents()
    disk = f"{lab.here}/disk"
    for node in lab.nodes:
        node.run("sh", "-c", f"mkdir {disk}/{node.name} && ln -s {node.name} {disk}/local")
    for step, nodes in enumerate([lab.nodes, lab.nodes[::-1]]):
        job = Job(nodes, TIERKEEP_AGENT=str(lab.nodes[0].socket))
        assert job.restore(f"{disk}/local/gpt") == step
        job.save(step + 1, "peer")
        job.kill()
