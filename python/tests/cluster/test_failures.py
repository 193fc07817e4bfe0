"""Failures of accelerators under the real torchrun, with no option but the schedule."""

import signal
import time

import pytest
from failing_job import FailingJob, send_to_all
from lab import COMMAND
from nodes_job import cluster

import tierkeep

pytestmark = pytest.mark.long

#: torchrun logs this if a rank outlives its SIGTERM by 30 s.
KILLED = "forcefully exiting"


@pytest.fixture
def lab():
    with cluster(3) as lab:
        lab.run = lab.root / "gpt"
        yield lab


def training(lab, run=None, **launch):
    """No step is due for the folder, so only RAM has the newest one."""
    options = {"object_every": 10**6} if run else {"disk_every": 10**6}
    job = FailingJob(lab.root / "job", run or lab.run, every=1, **options)
    job.launch(lab.nodes[:2], **launch)
    job.wait_for("trained", step=10)
    return job


@pytest.mark.parametrize("agent", ["", "off"])
@pytest.mark.parametrize("how", ["kill", "exception", "abort"])
def test_torchrun_restarts_at_once_and_the_job_resumes_from_ram(lab, how, agent):
    job = training(lab, ranks_a_node=2, restarts=3, TIERKEEP_AGENT=agent)
    failed = job.fail(3, how)
    started = job.wait_for("started", after=failed["at"])
    assert started["step"] >= failed["step"] - 2 and started["tier"] == "ram"
    assert KILLED not in job.log
    assert "storing" not in job.log


@pytest.mark.parametrize("how", ["lose", "freeze"])
def test_job_resumes_from_the_replicas_of_a_node_that_is_gone(lab, how):
    a, b, spare = lab.nodes
    job = training(lab)
    getattr(job, how)(b)
    newest = job.events("trained")[-1]["step"]
    job.end_processes([a])
    now = time.monotonic()
    job.launch([a, spare])
    assert job.wait_for("started", after=now)["step"] >= newest - 5


@pytest.mark.parametrize("how", ["exception", "abort"])
def test_new_pods_find_the_newest_step_that_the_command_has_stored(lab, how):
    run = f"file://{lab.root}/bucket"
    job = training(lab, run, prefix=[COMMAND, "run", run, "--"])
    failed = job.fail(1, how)
    assert all(launcher.wait(150) for launcher in job.launchers)
    job.replace_pods()
    assert tierkeep.latest_step(run) == failed["step"] - 1, job.log


def test_hung_rank_is_shown_and_restarted_on_all_nodes(lab):
    prefix = [COMMAND, "run", lab.run, "--hang-after=5s", "--restarts=1", "--"]
    job = training(lab, prefix=prefix)
    failed = job.fail(1, "hang")
    assert job.wait_for("started", after=failed["at"])["step"] == failed["step"] - 1
    assert job.log.count("no training step has ended for 5 s") == 2
    assert "in fail_if_asked" in job.log and "in all_reduce" in job.log


def test_command_stores_the_last_step_of_a_lost_node_in_the_shared_folder(lab):
    job = training(lab, prefix=[COMMAND, "run", lab.run, "--"])
    job.lose(lab.nodes[1])
    newest = job.events("trained")[-1]["step"]
    send_to_all([job.launchers[0].pid], signal.SIGTERM)
    assert job.launchers[0].wait(150)
    job.replace_pods()
    assert tierkeep.latest_step(lab.run) >= newest - 5, job.log
    assert "only in RAM" not in job.log
