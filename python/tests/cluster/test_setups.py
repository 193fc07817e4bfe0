"""Every way to set up two nodes either resumes after a power cut, or is refused on all ranks."""

import pytest
from nodes_job import PLACES, Job, agents, cluster, store
from servers import BUCKET

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def lab_and_store():
    with cluster(2) as lab, store(lab) as options:
        yield lab, dict(options)


def boot(lab, kind):
    for node in lab.nodes:
        node.kill_all()
        node.reboot()
        if kind == "lone":
            node.start_agent(gossip="off")
    if kind == "mesh":
        lab.start_agents()


@pytest.mark.sample(1)
@pytest.mark.parametrize("ranks", [[0, 1], [0]], ids=["all save", "one saves"])
@pytest.mark.parametrize("kind", ["nothing", "off", "lone", "mesh"])
def test_each_set_up_resumes_after_a_power_cut_or_is_refused(lab_and_store, kind, ranks):
    lab, keys = lab_and_store
    agent = {"nothing": "", "off": "off"}.get(kind, lab.nodes[0].socket)
    for step in (0, 1):
        boot(lab, kind)
        job = Job(lab.nodes, TIERKEEP_AGENT=agent)
        for name, (run, disk, is_shared) in PLACES.items():
            print(row := f"{kind}-{name}-{len(ranks)}")
            roots = {"shared": lab.root, "local": lab.here / "disk", "bucket": BUCKET}
            roots = {key: f"{root}/{row}" for key, root in roots.items()}
            options = {"ranks": ranks, "disk": disk and disk.format(**roots)}
            options |= {"storage_options": keys} if run.startswith("s3") else {}
            if kind in ("off", "lone") and not is_shared:
                cause = "agents are turned off" if kind == "off" else "is not connected"
                errors = job.errors(f"restore({run.format(**roots)!r}, **{options!r})")
                assert all("n0 and n1" in error and cause in error for error in errors)
                continue
            before = len(agents(lab.nodes[1]))
            assert job.restore(run.format(**roots), **options) == step
            job.save(step + 1, "object" if "://" in run else "disk")
            needs_agents = kind == "nothing"
            assert len(agents(lab.nodes[1])) == before + needs_agents
        job.kill()
