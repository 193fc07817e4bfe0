"""SIGTERM ends a rank that is stuck in native code exactly if the job has lost another one."""

import signal

import pytest
from nodes_job import Job, cluster
from polling import until

import tierkeep

pytestmark = pytest.mark.system

#: Locks a mutex twice. No signal interrupts that, and the GIL is free, as in NCCL.
STUCK = (
    "(lambda ctypes: [ctypes.CDLL(None).pthread_mutex_lock(mutex) "
    "for mutex in [ctypes.create_string_buffer(64)] * 2])(__import__('ctypes'))"
)
RESTARTS = {"TORCHELASTIC_RESTART_COUNT": "0", "TORCHELASTIC_MAX_RESTARTS": "1"}


@pytest.fixture
def lab():
    with cluster(2) as lab:
        lab.run = lab.root / "gpt"
        yield lab


def training(lab, **variables):
    a, b = lab.nodes
    job = Job([a, a, b], **variables)
    assert job.restore(lab.run, disk_every=100) == 0
    job.each("ckpt.stop_requested()")
    job.save(1, "ram")
    return job


def send(rank, expression):
    print(expression, file=rank.stdin, flush=True)


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("agent", "victim", "how"),
    [
        ("", 2, "kill"),
        ("off", 2, "kill"),
        ("", 1, "kill"),
        ("off", 1, "kill"),
        ("", 2, "exception"),
        ("off", 2, "exception"),
        ("", 2, "lost node"),
    ],
)
def test_stuck_rank_obeys_sigterm_after_the_loss_of_another(lab, agent, victim, how):
    job = training(lab, TIERKEEP_AGENT=agent, **RESTARTS)
    if how == "lost node":
        job.save(2, "peer")
        lab.nodes[1].cut()
        lab.nodes[1].kill_all()
    elif how == "exception":
        send(job.ranks[victim], "ckpt.__exit__(MemoryError, MemoryError(), None)")
    else:
        job.ranks[victim].kill()
    send(job.ranks[0], STUCK)
    job.ranks[0].send_signal(signal.SIGTERM)
    assert job.ranks[0].wait(60) == -signal.SIGTERM
    job.kill()


@pytest.mark.sample(1)
@pytest.mark.parametrize("agent", ["", "off"])
def test_stuck_rank_without_a_restart_has_its_newest_step_stored_first(lab, agent):
    job = training(lab, TIERKEEP_AGENT=agent)
    job.save(100 if agent else 2, "disk" if agent else "peer")
    job.ranks[2].kill()
    send(job.ranks[0], STUCK)
    job.ranks[0].send_signal(signal.SIGTERM)
    assert job.ranks[0].wait(60) == -signal.SIGTERM
    for node in lab.nodes:
        node.kill_all()
    job.kill()
    assert tierkeep.latest_step(lab.run) == (100 if agent else 2)


@pytest.mark.sample(1)
@pytest.mark.parametrize("agent", ["off", ""])
def test_slow_rank_saves_its_last_step_although_another_has_finished(lab, agent):
    job = Job(lab.nodes, TIERKEEP_AGENT=agent, **RESTARTS)
    assert job.restore(lab.run, ranks=[0]) == 0
    job.each("ckpt.stop_requested()")
    stuck = "sys.modules['tierkeep._run._stuck']"
    count = (
        f"(lambda find: lambda it: [logged.append(find(it)), logged[-1]][1])({stuck}._find_loss)"
    )
    job.each(f"setattr({stuck}, '_find_loss', {count})")
    slow, finished = job.ranks
    send(finished, "[ckpt.close(), os._exit(0)]")
    assert finished.wait(60) == 0
    slow.send_signal(signal.SIGTERM)
    job.ranks = [slow]
    until(lambda: len(job.each("logged")[0]) >= 3, "the rank has looked for a loss")
    job.save(1, "disk")
    job.close()
    finished.communicate()


@pytest.mark.sample(2)
@pytest.mark.parametrize(("agent", "how"), [("off", "kill"), ("", "kill"), ("", "lost node")])
def test_close_does_not_wait_for_the_last_save_of_a_lost_rank(lab, agent, how):
    job = training(lab, TIERKEEP_AGENT=agent, **RESTARTS)
    if how == "lost node":
        job.save(2, "peer")
        lab.nodes[1].cut()
        lab.nodes[1].kill_all()
    else:
        job.ranks[2].kill()
    for rank in job.ranks[:2]:
        send(rank, "ckpt.save(3, state) and ckpt.close()")
    for rank in job.ranks[:2]:
        assert "step 3 cannot be completed, because the job has lost" in rank.stdout.readline()
    job.kill()
