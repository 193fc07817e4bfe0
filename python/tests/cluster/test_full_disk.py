"""A job whose newest step is in RAM restarts although its disk is full."""

from collections.abc import Iterator

import pytest
from lab import Lab
from nodes_job import Job, agents, cluster

pytestmark = pytest.mark.system


@pytest.fixture
def lab() -> Iterator[Lab]:
    with cluster(1) as lab:
        yield lab


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.long)])
def test_job_on_one_node_resumes_from_ram_while_its_disk_is_full(lab: Lab, ranks: int) -> None:
    node, disk = lab.nodes[0], f"{lab.here}/disk"
    node.run("mount", "-t", "tmpfs", "-o", "size=1m", "small", disk)

    def started(step: int) -> Job:
        job = Job([node] * ranks)
        assert job.restore(f"{disk}/gpt") == step
        return job

    job = started(0)
    job.save(1, "disk")
    node.run("sh", "-c", f"cat /dev/zero > {disk}/dataset || true")
    job.save(2, "ram")
    job.kill()

    node.run("sh", "-c", f"cat /dev/zero >> {disk}/dataset || true")
    job = started(2)
    job.save(3, "ram")
    job.kill()

    node.run("rm", f"{disk}/dataset")
    job = started(3)
    job.save(4, "disk")
    job.close()
    assert not agents(node)
    assert node.run("find", "/dev/shm", "-name", "*.safetensors") == ""
    started(4).close()


@pytest.mark.parametrize("agent", [None, pytest.param("job", marks=pytest.mark.long)])
def test_full_disk_hides_no_exception(lab: Lab, agent: str | None) -> None:
    node, disk = lab.nodes[0], f"{lab.here}/disk"
    node.run("mount", "-t", "tmpfs", "-o", "size=1m", "small", disk)
    job = Job([node], **{"TIERKEEP_AGENT": agent} if agent else {})
    assert job.restore(f"{disk}/gpt") == 0
    node.run("sh", "-c", f"cat /dev/zero > {disk}/dataset || true")
    job.save(1, "ram")
    assert job.each("fail()") == ["ValueError('a bad batch')"]
    job.kill()
