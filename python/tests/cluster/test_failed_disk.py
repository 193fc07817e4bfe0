"""A node's disk returns EIO: its ext4, on a loop device of the lab, is shut down."""

import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import COMMAND, Lab, Node
from lab_jobs import needs_lab
from nodes_job import Job

pytestmark = pytest.mark.system

EXT4_IOC_SHUTDOWN = 0x8004587D


@pytest.fixture
def lab() -> Iterator[Lab]:
    needs_lab()
    with Lab(3, disk_mib=32) as lab:
        yield lab


def break_disk(node: Node) -> None:
    folder = os.open(f"/proc/{node.pid}/root{node.lab.here}/disk", os.O_RDONLY)
    try:
        device = os.fstat(folder).st_dev
        image = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
        assert node.lab.root.name in image.read_text(), "this is not the lab's file system"
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", 1))
    finally:
        os.close(folder)


@pytest.mark.long
@pytest.mark.parametrize("broken", [0, 1])
def test_steps_stay_durable_and_readable(lab: Lab, broken: int) -> None:
    run, job = f"{lab.here}/disk/gpt", Job(lab.nodes[:2])
    assert job.restore(run) == 0
    job.save(1, "disk")
    break_disk(lab.nodes[broken])
    job.save(2, "disk")
    assert job.each(f"tierkeep.latest_step({run!r})") == [2, 2]
    assert job.each(f"float(tierkeep.load({run!r}, rank=rank)['w'][0])") == [200, 201]
    assert "resume point" in lab.nodes[broken].run(COMMAND, "ls", run)
    for node in lab.nodes[:2]:
        node.kill_all()
        node.run("find", "/dev/shm", "-mindepth", "1", "-delete")
    job.kill()
    job = Job([lab.nodes[1 - broken], lab.nodes[2]])
    assert job.restore(run) == 2
    job.kill()


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, 2])
def test_job_without_an_agent_continues_with_its_bucket(lab: Lab, ranks: int) -> None:
    run, node = f"file://{lab.root}/gpt", lab.nodes[0]
    for step in range(3):
        job = Job([node] * ranks)
        assert job.restore(run, disk=f"{lab.here}/disk") == step
        job.save(step + 1, "object")
        job.close()
        if step == 0:
            break_disk(node)


@pytest.mark.long
def test_job_does_not_start_over_if_only_a_failed_disk_knows_its_run(lab: Lab) -> None:
    run, job = f"{lab.here}/disk/gpt", Job(lab.nodes[:2])
    assert job.restore(run) == 0
    job.save(1, "disk")
    job.close()
    break_disk(lab.nodes[0])
    job = Job([lab.nodes[2], lab.nodes[0]], TIERKEEP_STATE_DIR=f"{lab.root}/other-home")
    job.refuses([f"cannot be written on {lab.nodes[0].name}"], run)
