"""How many bytes data-parallel ranks read from the bucket after a restart on new nodes."""

import pytest
from lab import run
from nodes_job import Job, cluster, store
from servers import BUCKET

pytestmark = pytest.mark.system

STATE_BYTES = 12 << 20


def sent_by_the_store(lab):
    """The bridge does not count what it forwards between nodes."""
    counter = "/sys/class/net/br0/statistics/tx_bytes"
    return int(run("ip", "netns", "exec", lab.hub, "cat", counter))


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "after", "shards", "savers", "rate"),
    [
        # If the leader's fetch is slow, the other ranks begin theirs before they have joined.
        pytest.param(3, 3, 1, None, "20mbit", id="slow-bucket"),
        pytest.param(3, 3, 1, None, None, id="replicated", marks=pytest.mark.long),
        pytest.param(3, 3, 1, [0], None, id="one-saver", marks=pytest.mark.long),
        pytest.param(4, 4, 2, None, None, id="sharded-replicas", marks=pytest.mark.long),
        pytest.param(3, 2, 1, None, None, id="fewer-replicas", marks=pytest.mark.long),
        pytest.param(2, 3, 1, None, None, id="more-replicas", marks=pytest.mark.long),
    ],
)
def test_replicas_together_read_one_copy_from_the_bucket(before, after, shards, savers, rate):
    with cluster(before) as lab, store(lab) as keys:
        options = {"storage_options": dict(keys), "ranks": savers}
        train = f"train('s3://{BUCKET}/gpt', {STATE_BYTES}, {shards}, **{options!r})"
        job = Job(lab.nodes, "replicas_rank.py")
        assert job.each(train) == ["saved"] * before
        job.close()
        for node in lab.nodes:
            node.kill_all()
        if rate:
            limit = ("tbf", "rate", rate, "burst", "128kb", "limit", "32mb")
            run("tc", "-n", lab.hub, "qdisc", "add", "dev", "br0", "root", *limit)

        earlier = sent_by_the_store(lab)
        job = Job(lab.add(after), "replicas_rank.py")
        assert job.each(train) == ["resumed"] * after
        copies = (sent_by_the_store(lab) - earlier) / STATE_BYTES
        job.each("ckpt.save(2, state).wait('peer', 60) and None")
        job.kill()
        print(f"the bucket was read {copies:.2f} times")
        assert 1 <= copies <= 1.2
