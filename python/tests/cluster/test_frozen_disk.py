"""A local disk that takes no write, as while its device hangs, beside a bucket that works."""

import contextlib
import threading

import pytest
from nodes_job import Job, cluster

import tierkeep

pytestmark = pytest.mark.system


@pytest.fixture
def lab():
    with cluster(2) as lab:
        yield lab


@contextlib.contextmanager
def frozen(node, disk):
    def thaw():
        node.run("sh", "-c", f"fsfreeze --unfreeze {disk} || true")

    node.run("fsfreeze", "--freeze", disk)
    rescue = threading.Timer(30, thaw)
    rescue.start()
    try:
        yield
        assert not rescue.finished.is_set(), "training has waited for the disk"
    finally:
        rescue.cancel()
        thaw()


@pytest.mark.parametrize(("nodes", "victim"), [([0], 0), ([0, 0], 0), ([0, 1], 0), ([0, 1], 1)])
def test_job_trains_pins_and_uploads_while_a_disk_is_frozen(lab, nodes, victim):
    node, url, disk = lab.nodes[victim], f"file://{lab.root}/gpt", f"{lab.here}/disk"
    node.run("mkfs.ext4", "-q", f"{lab.root}/image", "32m")
    node.run("mount", "-o", "loop", f"{lab.root}/image", disk)
    job = Job([lab.nodes[number] for number in nodes])
    assert job.restore(url, disk=disk, object_keep_every=5) == 0
    job.save(1, "object")
    job.each("ckpt.wait_all()")
    with frozen(node, disk):
        job.save(2, "ram")  # The next save shows that the disk is behind.
        for step in range(3, 13):
            job.save(step, "object")
            assert not any(job.each("ckpt.stop_requested()"))
            if step == 7:
                job.each("ckpt.pin(7)")
    job.close()
    assert {5, 7, 10, 12} <= {info.step for info in tierkeep.steps(url)}
