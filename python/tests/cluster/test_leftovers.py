"""What a failed job with its own agents leaves on its nodes, and what tierkeep says about that."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from lab import COMMAND, Lab, Node
from nodes_job import Job, agents, assert_nothing_is_left, cluster

pytestmark = pytest.mark.long


@pytest.fixture
def lab() -> Iterator[Lab]:
    with cluster(3) as lab:
        yield lab


def shards(node: Node) -> list[str]:
    return node.run("find", "/dev/shm", "-name", "*.safetensors").split()


def killed(lab: Lab, level: str) -> str:
    """A job on two nodes with local disks and a bucket. Its agents are dead too."""
    run, job = f"file://{lab.root}/gpt", Job(lab.nodes[:2])
    job.restore(run, disk=f"{lab.here}/disk", disk_every=1 if level == "object" else 100)
    job.save(1, "peer")
    job.each(f"ckpt.save(2, state).wait({level!r}, 60) and None")
    for node in lab.nodes[:2]:
        node.kill_all()
    job.kill()
    return run


def test_job_that_fails_for_good_frees_its_memory(lab: Lab) -> None:
    job = Job(lab.nodes[:2])
    job.restore(lab.root / "gpt", disk_every=100)
    job.save(1, "peer")
    job.each("fail()")
    job.kill()
    assert_nothing_is_left(lab.nodes)
    assert list(lab.root.glob(f"gpt/{1:020}/*/CHECKPOINT.json"))


def test_gc_ends_the_agents_that_wait_for_the_restart_of_a_killed_job(lab: Lab) -> None:
    run, nodes = lab.root / "gpt", lab.nodes[:2]
    job = Job(nodes)
    job.restore(run)
    job.save(1, "disk")
    lab.nodes[1].run(COMMAND, "gc", str(run))  # It leaves the agent of a live job alone.
    job.save(2, "disk")
    job.kill()
    assert all(map(agents, nodes)) and all(map(shards, nodes))
    assert "memory" in lab.nodes[1].run(COMMAND, "gc", str(run))
    assert_nothing_is_left(lab.nodes)


@pytest.mark.parametrize("level", ["peer", "object"])
def test_gc_frees_the_memory_of_dead_agents_unless_it_has_the_only_copies(
    lab: Lab, level: str
) -> None:
    run, node = killed(lab, level), lab.nodes[1]
    before = shards(node)
    node.run(COMMAND, "gc", run)
    assert before and shards(node) == ([] if level == "object" else before)


def test_rm_names_the_nodes_that_still_have_a_part(lab: Lab) -> None:
    run, named = killed(lab, "object"), []
    for index in (2, 0, 1):
        output = lab.nodes[index].run("sh", "-c", f"{COMMAND} rm {run} --yes 2>&1")
        named.append("".join(re.findall("may be left on ([^:]*)", output)))
    assert named == ["n0, n1", "n1", ""]


def test_slow_storage_is_not_blamed_on_a_missing_rank(lab: Lab) -> None:
    job = Job(lab.nodes[:2])
    nodes = "tierkeep._cluster.nodes"
    job.each(f"setattr({nodes}.identity, '_LATE_SECONDS', 3)")
    job.each(f"setattr({nodes}.Folder, 'agree', lambda *_: __import__('time').sleep(4))")
    job.restore(lab.root / "gpt")
    assert job.each("logged") == [[], []]
    job.close()
