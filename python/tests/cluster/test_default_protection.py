"""A job on a shared folder that has asked for no protection gets the best one that fits."""

import itertools
import shutil
import sys

import pytest
from lab import LabUnavailableError
from nodes_job import Job, agents, assert_nothing_is_left, cluster
from polling import TimedOutError, until

import tierkeep

pytestmark = pytest.mark.system

#: Among the nodes n0 to n3, the hashes of their names make this one hold the replicas of n0.
PARTNER_OF_FIRST = 1
#: Shortens the wait for a lock that stays taken.
SOON = {"timeouts_s": {"lock_wait_s": 1}}


@pytest.fixture
def lab():
    with cluster(4) as lab:
        lab.run = lab.root / "gpt"
        yield lab


def started(nodes, step=0, options=None, **variables):
    job = Job(nodes, **variables)
    assert job.restore(nodes[0].lab.run, **{"disk_every": 100, **(options or {})}) == step
    return job


def warnings(job):
    return [line for lines in job.each("logged") for line in lines]


def status(job):
    return "\n".join(line for lines in job.each("status_lines") for line in lines)


def limit_memory(nodes, mib):
    for node in nodes:
        node.run("mount", "-t", "tmpfs", "-o", f"size={mib}m", "small", "/dev/shm")


def lose(job, nodes):
    for node in nodes:
        node.cut()
        node.kill_all()
    job.kill()


def test_newest_step_survives_the_loss_of_a_node(lab):
    a, b, spare, _ = lab.nodes
    job = started([a, b])
    job.save(1, "peer")
    assert warnings(job) == []
    assert status(job).count("survives a crash and the loss of one node") == 1
    assert not list(lab.run.glob(".tierkeep-*"))
    lose(job, [b])
    job = started([a, spare], 1)
    job.save(2, "peer")
    job.close()
    assert_nothing_is_left([a, spare])
    assert list(lab.run.glob("0*2/*/CHECKPOINT.json"))
    alone = started([spare], 2, {"ranks": [0]})
    assert not agents(spare)
    alone.close()


@pytest.mark.parametrize(
    ("node", "ranks", "variables"),
    [(1, 1, {"NO_GROUP": "1"}), (1, 1, {}), (0, 2, {}), (1, 2, {})],
    ids=["no group", "one rank", "two ranks on the first node", "two ranks on the second node"],
)
def test_crashed_job_restarts_at_once_on_one_of_its_nodes(lab, node, ranks, variables):
    job = started(lab.nodes[:2])
    job.save(1, "peer")
    job.kill()
    for step in (1, 2):
        job = started([lab.nodes[node]] * ranks, step, SOON, **variables)
        job.save(step + 1, "ram")
        job.close()


@pytest.mark.parametrize("options", [{}, {"agent": False}], ids=["agents", "no agents"])
def test_start_on_one_node_does_not_displace_a_live_job(lab, options):
    started(lab.nodes[:2]).close()
    job = started(lab.nodes[:2], options=options)
    job.save(100, "disk")
    for node in lab.nodes[1:3]:
        Job([node]).refuses(["live"], lab.run, **SOON)
    job.save(200, "disk")
    job.close()


@pytest.mark.parametrize("options", [{}, {"agent": False}], ids=["agents", "no agents"])
def test_restart_on_several_nodes_writes_no_probe_for_a_full_disk(lab, options):
    job = started(lab.nodes[:2], options=options)
    job.save(1, "ram")
    job.kill()
    job = Job(lab.nodes[:2])
    place = "sys.modules['tierkeep._cluster.nodes.place']"
    job.each(f"setattr({place}, '_is_full', lambda _: logged.append('probe'))")
    assert job.restore(lab.run, **options) == 1
    assert warnings(job) == []
    job.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("are_same_nodes", [False, True])
def test_strict_job_in_new_pods_resumes_from_the_folder_and_names_the_lost_step(
    lab, are_same_nodes
):
    job = started(lab.nodes[:2])
    job.save(100, "disk")
    job.save(101, "peer")
    for node in lab.nodes[:2]:
        node.run("sh", "-c", f"kill -STOP {agents(node)[0]}")
    lose(job, lab.nodes[:2])
    for node in lab.nodes[:2]:
        node.reboot()
    job = started(
        lab.nodes[:2] if are_same_nodes else lab.nodes[2:], 100, TIERKEEP_ACCEPT_OLDER="0"
    )
    [warning] = until(lambda: warnings(job), "the warning")
    assert "step 101" in warning
    job.kill()


@pytest.mark.sample(1)
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_firewall_costs_one_warning_and_the_next_start_tries_again(lab, protocol):
    nodes = lab.nodes[:2]
    for node in nodes:
        node.run("ip", "rule", "add", "ipproto", protocol, "dport", "9180", "prohibit")
    for step, port in enumerate(["9180", "9181", "9180"]):
        job = started(nodes, step, TIERKEEP_JOB_PORTS=port)
        job.save(step + 1, "ram")
        is_blocked = port == "9180"
        assert [f"by {protocol.upper()}" in line for line in warnings(job)] == [True] * is_blocked
        assert all(bool(agents(node)) != is_blocked for node in nodes)
        job.close()


@pytest.mark.long
@pytest.mark.parametrize("protocols", [["tcp"], ["udp"], ["tcp", "udp"]], ids="+".join)
def test_steps_are_stored_while_a_firewall_separates_running_agents(lab, protocols):
    def firewall(action):
        for node, protocol in itertools.product(lab.nodes[:2], protocols):
            node.run("ip", "rule", action, "ipproto", protocol, "dport", "9180", "prohibit")

    job, steps = started(lab.nodes[:2], TIERKEEP_JOB_PORTS="9180"), itertools.count(100, 100)
    job.save(next(steps), "peer")
    firewall("add")
    # SIGTERM ends a rank at once if it finds a loss. Gossip misses the other node within this time.
    parts = "__import__('tierkeep._job.parts', fromlist=['parts_of']).parts_of(ckpt)"
    with pytest.raises(TimedOutError):
        until(lambda: any(job.each(f"{parts}.session.handle.find_loss([])")), within=8)

    def is_reported():
        job.save(next(steps), "disk")
        return any("cannot reach each other" in line for line in warnings(job))

    until(is_reported, "the warning")
    for step in itertools.islice(steps, 5):
        job.save(step, "disk")
    job.close()
    assert tierkeep.steps(lab.run)[-1].step == step


@pytest.mark.sample(1)
@pytest.mark.parametrize("setting", [{"TIERKEEP_AGENT": "off"}, {"TIERKEEP_REPLICAS": "0"}])
def test_one_setting_opens_no_port(lab, setting):
    job = started(lab.nodes[:2], **setting)
    job.save(100, "disk")
    assert warnings(job) == []
    assert not any(agents(node) or node.run("ss", "-Hlun") for node in lab.nodes)
    job.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("numbers", "line"),
    [("1000000", "has agents but no replicas"), ("3000000", "has no agents and no replicas")],
)
def test_short_memory_on_one_node_lowers_the_protection_of_all(lab, numbers, line):
    nodes = lab.nodes[:2]
    limit_memory(nodes[1:], 64)
    job = started(nodes, NUMBERS=numbers)
    for step in (1, 2, 3):
        job.save(step, "ram")
    assert len(warnings(job)) <= 1
    assert line in status(job)
    job.kill()
    started(nodes, 3, NUMBERS=numbers).close()


def test_state_that_outgrows_its_replicas_gives_them_up_with_one_warning(lab):
    nodes = lab.nodes[:3]
    limit_memory(nodes[2:], 64)
    job = started(nodes)
    job.save(1, "peer")
    job.each("state.update(w=np.zeros(1_000_000))")
    for step in range(2, 8):
        job.save(step, "ram")
    errors = job.errors("save(8, 'peer')")
    assert all("too little memory for the default replicas" in error for error in errors)
    [warning] = until(lambda: warnings(job), "the warning")
    assert "continues without them" in warning
    assert not (lab.run / "_overflow").exists()
    for rank, node in enumerate(nodes):
        others = ("find", "/dev/shm", "-name", "rank-*", "!", "-name", f"rank-00000{rank}*")
        until(lambda node=node, others=others: not node.run(*others), "the replicas are freed")
    job.close()


@pytest.mark.long
@pytest.mark.parametrize("is_agent_alive", [True, False])
def test_second_job_gets_the_memory_of_a_dead_one(lab, is_agent_alive):
    nodes = lab.nodes[:2]
    limit_memory(nodes, 64)
    dead = started(nodes, NUMBERS="500000")
    for step in (100, 200):
        dead.save(step, "disk")
        dead.each("ckpt.wait_all('peer')")
    dead.kill()
    for node in [] if is_agent_alive else nodes:
        node.kill_all()
    job = Job(nodes, NUMBERS="1500000")
    assert job.restore(lab.root / "second") == 0
    for step in (1, 2):
        job.save(step, "disk")
    assert warnings(job) == []
    job.close()
    started(nodes, 200, NUMBERS="500000").close()


@pytest.mark.long
def test_ranks_that_restore_in_turns_go_on_without_agents(lab):
    job = Job(lab.nodes[:2])
    job.each(f"globals().update(ckpt=tierkeep.Checkpointer({str(lab.run)!r})) or None")
    job.each("[rank == turn and ckpt.restore(state) or dist.barrier() for turn in (0, 1)]")
    job.save(1, "disk")
    [warning] = warnings(job)
    assert "no barrier in between" in warning
    job.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("stranger", [1, 0], ids=["asks for the keys", "hands out keys"])
def test_process_that_cannot_read_the_folder_key_takes_no_part(lab, stranger):
    job = Job(lab.nodes[:2])
    mesh = "sys.modules['tierkeep._cluster.nodes.mesh'].Mesh"
    without_key = "lambda mesh: mesh._round(lambda: {'id': None}, lambda _: None) and None"
    job.each(f"rank == {stranger} and setattr({mesh}, '_agree_on_key', {without_key})")
    job.each(f"rank == {stranger} and setattr({mesh}, '_check_proof', lambda *_: None)")
    assert job.restore(lab.run) == 0
    [warning] = warnings(job)
    assert "a process without access" in warning
    assert not any(map(agents, lab.nodes))
    job.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("MEGASCALE_SLICE_ID", "{domain}"),
        ("SLURM_TOPOLOGY_ADDR", "spine.leaf{domain}.n{rank}"),
        ("TIERKEEP_LABELS", "rack=r{domain}"),
    ],
)
def test_newest_step_survives_the_loss_of_a_slice(lab, variable, value):
    nodes = lab.nodes[:4]
    lost = [0, PARTNER_OF_FIRST]
    job = Job(nodes)
    text = f"{value!r}.format(domain=int(rank in {lost}), rank=rank)"
    job.each(f"os.environ.update({variable}={text})")
    assert job.restore(lab.run, disk_every=100) == 0
    job.save(1, "peer")
    lose(job, [nodes[rank] for rank in lost])
    for rank, spare in zip(lost, lab.add(2), strict=True):
        nodes[rank] = spare
    started(nodes, 1).kill()


@pytest.mark.long
def test_load_names_the_newer_step_that_a_restart_would_resume_from(lab):
    nodes = lab.nodes[:2]
    job = started(nodes)
    job.save(100, "disk")
    job.save(101, "peer")
    job.each("ckpt.wait_all('peer')")
    for node in nodes:
        node.kill_all()
    job.kill()
    load = "import sys, tierkeep; print(tierkeep.load(sys.argv[1], {}, rank=0)['w'][0])"
    with pytest.raises(LabUnavailableError, match=r"step 101.* older step 100, name it"):
        nodes[0].run(sys.executable, "-c", load.format(None), str(lab.run))
    assert nodes[0].run(sys.executable, "-c", load.format(100), str(lab.run)) == "10000.0\n"
    started(nodes, 101).kill()


def test_start_names_the_step_that_it_has_lost_with_both_copies_of_a_shard(lab):
    nodes = lab.nodes[:4]
    job = started(nodes)
    job.save(100, "disk")
    job.save(101, "peer")
    lost = [nodes[0], nodes[PARTNER_OF_FIRST]]
    lose(job, lost)
    for node in lost:
        node.reboot()
    job = started(nodes, 100)
    [warning] = until(lambda: warnings(job), "the warning")
    assert "step 101" in warning
    job.kill()


@pytest.mark.long
def test_start_in_new_pods_names_a_step_of_which_the_folder_has_a_part(lab):
    a, b = lab.nodes[:2]
    job = started([a, b])
    job.save(100, "disk")
    job.save(101, "peer")
    job.each("ckpt.wait_all('peer')")
    lose(job, [b])
    until(lambda: list(lab.run.glob("*101/*/CHECKPOINT.json")), "the survivor has stored the step")
    a.kill_all()
    for name in ("CHECKPOINT.json", "rank-000001*"):
        for file in lab.run.glob(f"*101/*/{name}"):
            file.unlink()
    shutil.rmtree(lab.run / "_decisions")  # They may not have been written yet.
    a.reboot()
    b.reboot()
    job = started([a, b], 100)
    [warning] = until(lambda: warnings(job), "the warning")
    assert "step 101" in warning and "before the folder had all its shards" in warning
    job.kill()
