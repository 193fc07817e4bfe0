"""DCP and Orbax load a step before their first save. Three nodes, because each of two has all."""

import pytest
from nodes_job import Job, agents, cluster
from polling import until

LONG = pytest.mark.long


@pytest.fixture
def lab():
    with cluster(4) as lab:
        lab.runs = {
            "local": f"{lab.here}/disk/gpt",
            "shared": f"{lab.root}/shared/gpt",
            "bucket": f"file://{lab.root}/shared/gpt",
        }
        (lab.root / "shared").mkdir()
        yield lab


def start(nodes, **variables):
    return Job(nodes, "adapter_rank.py", **variables)


def requeue(job, nodes):
    """Cuts the links first, or the agents would copy the newest step out of RAM."""
    for node in nodes:
        node.cut()
    for node in nodes:
        node.kill_all()
    job.kill()
    for node in nodes:
        node.reconnect()


@pytest.mark.parametrize(
    ("place", "level", "next_nodes", "variables"),
    [
        pytest.param("local", "disk", [0, 1, 2], {}, marks=LONG),
        pytest.param("local", "peer", [3, 1, 2], {"TIERKEEP_DISK_EVERY": "4"}, marks=LONG),
        pytest.param("shared", "ram", [0, 1, 2], {"TIERKEEP_DISK_EVERY": "4"}, marks=LONG),
        pytest.param(
            "shared", "peer", [0, 3, 2], {"TIERKEEP_DISK_EVERY": "4", "TIERKEEP_REPLICAS": "1"},
            marks=LONG,
        ),
        pytest.param(
            "bucket", "peer", [0, 3, 2], {"TIERKEEP_OBJECT_EVERY": "4"}, marks=pytest.mark.system
        ),
    ],
)  # fmt: skip
def test_dcp_job_resumes_from_its_newest_step(lab, place, level, next_nodes, variables):
    job = start(lab.nodes[:3], **variables)
    assert job.restore(lab.runs[place]) == 0
    job.save(4, level)
    job.save(6, level)
    requeue(job, lab.nodes)
    job = start([lab.nodes[index] for index in next_nodes], **variables)
    assert job.restore(lab.runs[place]) == 6
    assert job.each(f"rank or newest({lab.runs[place]!r})")[0] == 6  # As torchtitan's purge.
    job.save(8, level)
    job.kill()


@LONG
def test_first_save_may_come_after_the_agents_have_repaired_a_new_node(lab):
    a, b, c, spare = lab.nodes
    job = start([a, b, c])
    job.restore(lab.runs["local"])
    job.save(1, "disk")
    requeue(job, lab.nodes)
    job = start([a, spare, c])
    assert job.restore(lab.runs["local"]) == 1
    until(lambda: "/attempts/" in spare.run("find", f"{lab.here}/disk"), "the repair begins")
    job.save(2, "disk")
    job.kill()


@LONG
def test_evaluator_and_job_do_not_hold_each_other_up(lab):
    nodes = lab.nodes[:3]
    run = lab.runs["local"]
    job = start(nodes)
    job.restore(run)
    job.save(1, "disk")
    requeue(job, nodes)
    early = start(nodes)
    assert early.restore(run, step=1) == 1
    job = start(nodes)
    assert job.restore(run) == 1
    job.save(2, "disk")
    before = [agents(node) for node in nodes]
    late = start(nodes)
    assert late.each(f"rank or newest({run!r})")[0] == 2
    assert late.restore(run) == early.restore(run) == 2
    job.save(3, "disk")
    assert [agents(node) for node in nodes] == before
    for one in (early, late, job):
        one.kill()


@LONG
@pytest.mark.parametrize(("place", "seconds"), [("shared", "3600"), ("bucket", "0.5")])
def test_only_one_rank_lists_the_steps(lab, place, seconds):
    nodes = lab.nodes[:3]
    job = start(nodes)
    job.restore(lab.runs[place])
    job.save(1, "ram")
    requeue(job, nodes)
    job = start(nodes, WAIT_SECONDS=seconds)
    assert job.each(f"rank or newest({lab.runs[place]!r})")[0] == 1
    assert job.restore(lab.runs[place], step=1) == 1
    assert not any(map(agents, nodes))
    job.save(2, "ram")
    job.kill()


@LONG
@pytest.mark.parametrize(
    ("place", "options", "next_nodes"),
    [
        ("shared", {"disk_every": 4, "level": "ram"}, [0, 1, 2]),
        ("local", {"disk_every": 4}, [0, 3, 2]),
        ("bucket", {"object_every": 4, "object_every_minutes": 60}, [0, 3, 2]),
    ],
)
def test_orbax_job_resumes_from_its_newest_step(lab, place, options, next_nodes):
    directory = lab.root / "shared/steps"
    job = start(lab.nodes[:3], ORBAX="1")
    assert job.restore(directory, arrays=lab.runs[place], **options) == 0
    job.save(4, None)
    job.save(6, None)
    requeue(job, lab.nodes)
    job = start([lab.nodes[index] for index in next_nodes], ORBAX="1")
    assert job.restore(directory, arrays=lab.runs[place], **options) == 6
    job.save(8, None)
    job.kill()
