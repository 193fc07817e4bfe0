"""A pin holds if the other ranks are late, or if one of two tiers fails."""

import pytest
from nodes_job import Job, cluster

import tierkeep

pytestmark = pytest.mark.system


@pytest.fixture
def lab():
    with cluster(2) as lab:
        yield lab


def pinned(run):
    return [info.step for info in tierkeep.steps(run) if info.pinned]


def test_pin_waits_until_the_other_ranks_have_saved_the_step(lab):
    url = f"file://{lab.root}/gpt"
    job = Job(lab.nodes)
    assert job.restore(url) == 0
    first, second = job.ranks
    print("(save(1, 'staged'), print(flush=True), ckpt.pin(1))", file=first.stdin, flush=True)
    first.stdout.readline()
    print("save(1, 'ram')", file=second.stdin, flush=True)
    job.values()
    for step in range(2, 6):
        job.save(step, "object")
    job.close()
    assert pinned(url) == [1]


def test_bucket_keeps_steps_that_are_pinned_while_the_disk_is_full(lab):
    node, url, disk = lab.nodes[0], f"file://{lab.root}/gpt", f"{lab.here}/disk"
    node.run("mount", "-t", "tmpfs", "-o", "nr_inodes=200", "small", disk)
    job = Job([node])
    assert job.restore(url, disk=disk, object_keep_last=4) == 0
    for step in (1, 2, 3):
        job.save(step, "object")
    job.each("ckpt.wait_all()")
    node.run("sh", "-c", f"mkdir {disk}/other; cd {disk}/other; touch $(seq 200); true")
    job.each("ckpt.pin(1)")
    job.save(4, "ram")
    job.each("ckpt.pin(4)")
    job.save(5, "object")
    node.run("rm", "-r", f"{disk}/other")
    for step in range(6, 12):
        job.save(step, "object")
    job.close()
    assert pinned(url) == [1, 4]
