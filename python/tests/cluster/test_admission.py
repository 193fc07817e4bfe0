"""A node joins a job only with access to the run's storage, and an outage stops no restart."""

import pytest
from folder_jobs import DONE, Wrapper, end, start_in_lab, step, write
from nodes_job import Job, agents, cluster, store
from servers import BUCKET

pytestmark = pytest.mark.system

URL = f"s3://{BUCKET}/gpt"


@pytest.fixture
def lab():
    with cluster(3) as lab:
        yield lab


def hide(node, folder):
    node.run("mount", "-t", "tmpfs", "other", str(folder))


def variables(keys):
    return {name.upper(): value for name, value in keys.items()}


def test_node_that_does_not_see_a_shared_run_is_refused(lab):
    a, b, other = lab.nodes
    job, run = Job([a, b]), lab.root / "gpt"
    assert job.restore(run) == 0
    job.save(1, "disk")
    job.close()
    hide(other, run)
    Job([a, other]).refuses(["n0 and n2", "mount it on all nodes"], run)

    # A plan that says otherwise does not make the nodes skip the key.
    job = Job([a, other])
    plan = "sys.modules['tierkeep._cluster.nodes.plan']"
    job.each(f"setattr({plan}, 'choose', lambda *_: {plan}.Plan('own_agents'))")
    mesh = "sys.modules['tierkeep._cluster.nodes.mesh'].Mesh"
    without_key = "lambda mesh: mesh._round(lambda: {'id': None}) and None"
    job.each(f"rank and setattr({mesh}, '_agree_on_key', {without_key})")
    job.refuses(["a process without access", "got no keys"], run)
    assert not agents(other)


@pytest.mark.parametrize("stranger", [1, 0], ids=["asks for the keys", "hands out keys"])
def test_node_without_the_buckets_credentials_gets_no_keys(lab, stranger):
    with store(lab) as keys:
        job = Job(lab.nodes[:2])
        wrong = f"{{'aws_secret_access_key': 'wrong'}} if rank == {stranger} else {{}}"
        options = f"ranks=[0], storage_options={dict(keys)!r} | ({wrong})"
        for error in job.errors(f"restore({URL!r}, {options})"):
            assert f"{URL} on n{stranger} (a node needs access to the bucket" in error
        assert not any(map(agents, lab.nodes))
        job.kill()


def test_job_restarts_without_its_agents_while_the_bucket_is_down(lab):
    nodes = lab.nodes[:2]
    with store(lab) as keys:
        options = {"storage_options": dict(keys), "disk": f"{lab.here}/disk"}
        job = Job(nodes)
        assert job.restore(URL, **options) == 0
        job.save(1, "object")
        job.close()
    for node in nodes:
        node.reboot()
    job = Job(nodes, TIERKEEP_ACCEPT_OLDER="1")
    assert job.restore(URL, **options) == 1
    job.kill()


def test_command_restarts_while_the_bucket_is_down(lab):
    nodes, flags = lab.nodes[:2], (*DONE, "--disk", lab.here / "disk/cache")
    with store(lab) as keys:
        first = start_in_lab(nodes, URL, *flags, **variables(keys))
        for node in nodes:
            write(node.root / "disk/out", step(1))
        end(*first)
    flags += ("--accept-older",)
    for wrapper in start_in_lab(nodes, URL, *flags, resumes="step-1", **variables(keys)):
        wrapper.kill()


@pytest.mark.parametrize("storage", ["folder", "bucket"])
def test_command_waits_for_the_real_node_after_one_without_access(lab, storage):
    a, b, other = lab.nodes
    with store(lab) as keys:
        run, given = (lab.root / "gpt" if storage == "folder" else URL), variables(keys)
        first = start_in_lab([a, b], run, *DONE, **given)
        write(a.root / "disk/out", step(1))
        write(b.root / "disk/out", step(1))
        end(*first)
        if storage == "folder":
            hide(other, run)

        def started(node, rank, **more):
            job = {"NNODES": "2", "MASTER_ADDR": a.name, "NODE_RANK": str(rank)} | given | more
            return Wrapper(run, lab.here / "disk/out", *DONE, before=node.command(), **job)

        leader = started(a, 0)
        stranger = started(other, 1, AWS_SECRET_ACCESS_KEY="wrong")
        assert stranger.wait() == 1 and "could not read the key" in stranger.log
        follower = started(b, 1)
        assert [leader.started(), follower.started()] == ["step-1"] * 2
        end(leader, follower)
        assert not list(lab.root.glob("gpt/.tierkeep-key-*"))
