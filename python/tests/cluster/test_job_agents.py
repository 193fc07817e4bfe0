"""A job on several nodes that starts its own agents."""

import itertools
import os
import re
import signal
import subprocess
import sys

import pytest
from lab import COMMAND
from nodes_job import Job, agents, assert_nothing_is_left, cluster, store
from polling import until
from servers import BUCKET

import tierkeep

pytestmark = pytest.mark.system

#: Shortens the waits for what will not come.
SOON = {"timeouts_s": {"attempt_wait_s": 24, "lock_wait_s": 0.2}}


@pytest.fixture
def lab():
    with cluster(4) as lab:
        lab.run = f"{lab.here}/disk/gpt"
        yield lab


def started(nodes, step=0, **variables):
    job = Job(nodes, **variables)
    assert job.restore(nodes[0].lab.run, disk_every=100) == step
    return job


def test_agents_launched_by_a_job_survive_a_node_replacement_and_exit_with_it(lab):
    a, b, c, spare = lab.nodes
    job = started([a, a, b, c])
    (line,), *others = job.each("status_lines")
    assert not any(job.each("logged"))
    assert "n1 at 10.77.0.2:" in line and "TIERKEEP_AGENT=off" in line and not any(others)
    assert "n2" in b.run(COMMAND, "status", "--cluster")
    job.save(1, "peer")
    before = [agents(b), agents(c)]
    a.cut()
    a.kill_all()
    job.kill()
    job = started([c, spare, b, b], 1)
    assert [agents(b), agents(c)] == before and len(agents(spare)) == 1
    job.save(2, "peer")
    job.close()
    assert_nothing_is_left([b, c, spare])
    started([b, c, c, spare], 2).kill()


def test_an_agent_has_the_cores_of_all_ranks_of_its_node(lab):
    a, b = lab.nodes[:2]
    cores = sorted(os.sched_getaffinity(0))
    job = Job([a, a, b])
    job.each(f"os.sched_setaffinity(0, [{cores}[-(rank % 2)]])")
    assert job.restore(lab.run) == 0
    found = [os.sched_getaffinity(*agents(node)) for node in (a, b)]
    assert found == [{cores[0], cores[-1]}, {cores[0]}]
    job.kill()


def test_a_rollback_is_not_repeated_after_the_loss_of_the_leaders_node(lab):
    a, b, spare = lab.nodes[:3]
    job = Job([a, b])
    assert job.restore(lab.run, rollback_to=0, disk_every=100) == 0
    job.save(1, "peer")
    a.cut()
    a.kill_all()
    job.kill()
    job = Job([spare, b])
    assert job.restore(lab.run, rollback_to=0, disk_every=100) == 1
    job.kill()


def test_a_step_in_ram_survives_a_kill_of_all_processes_and_the_loss_of_a_node(lab):
    a, b = nodes = lab.nodes[:2]
    job = started(nodes)
    job.save(1, "peer")
    os.kill(*agents(a), signal.SIGSTOP)  # Or it writes the step to disk if its trainer dies first.
    b.cut()
    for node in nodes:
        node.kill_all()
    job.kill()
    b.replace()
    assert ".safetensors" not in a.run("find", lab.run)
    started(nodes, 1).kill()


@pytest.mark.parametrize(
    ("remover", "next_nodes"),
    [(1, [0, 1, 2]), pytest.param(0, [0, 3], marks=pytest.mark.long)],
)
def test_job_starts_at_step_0_after_rm_on_one_of_its_nodes(lab, remover, next_nodes):
    job = started(lab.nodes[:3])
    job.save(100, "disk")
    job.save(101, "peer")
    node, nodes = lab.nodes[remover], [lab.nodes[index] for index in next_nodes]
    until(lambda: "00101-" in node.run("sh", "-c", "ls /dev/shm/*/*/_roster"), "101 is complete")
    for each in lab.nodes:
        each.kill_all()
    job.kill()
    assert "unfinished" not in node.run(COMMAND, "ls", lab.run)
    node.run("env", f"TIERKEEP_STATE_DIR={lab.root}/home", COMMAND, "rm", lab.run)
    job = started(nodes)
    job.save(1, "peer")
    job.kill()
    started(nodes, 1).kill()


def test_the_agents_of_a_dead_job_upload_its_last_step_and_end(lab):
    with store(lab) as keys:
        options = {"storage_options": dict(keys), "object_every": 100}
        job = Job(lab.nodes[:2], TIERKEEP_AGENT_IDLE="1s")
        assert job.restore(f"s3://{BUCKET}/gpt", **options) == 0
        job.save(1, "ram")
        job.kill()
        assert_nothing_is_left(lab.nodes)
        job = Job(lab.nodes[2:])
        assert job.restore(f"s3://{BUCKET}/gpt", **options) == 1
        wrong = f"{dict(keys)!r} | ({{'aws_secret_access_key': 'wrong'}} if rank else {{}})"
        errors = job.errors(f"restore('s3://{BUCKET}/other', storage_options={wrong})")
        assert all("but n3 cannot: check the credentials" in error for error in errors)
        job.kill()


@pytest.mark.long
def test_restart_during_an_upload_resumes_and_later_jobs_need_no_old_node(lab):
    run, disk = f"file://{lab.root}/gpt", f"{lab.here}/disk"
    job = Job(lab.nodes[:3], NUMBERS="1000000")
    assert job.restore(run, disk=disk, object_bytes_per_second_max="1MB") == 0
    job.save(1, "disk")
    job.kill()
    job = Job(lab.nodes[:3], NUMBERS="1000000", AWS_SESSION_TOKEN="new")
    assert job.restore(run, disk=disk) == 1
    assert "3 started, 0 kept" in job.each("status_lines")[0][0]
    job.save(2, "object")
    job.close()
    assert_nothing_is_left(lab.nodes)
    job = Job([lab.nodes[0], lab.nodes[3], lab.nodes[3]], NUMBERS="1000000")
    assert job.restore(run, disk=disk, **SOON) == 2
    job.kill()


@pytest.mark.long
def test_all_nodes_leave_a_folder_that_has_another_url_on_one_of_them(lab):
    a, b, c, _ = lab.nodes
    for name, nodes, step in (("one", [a, b], 0), ("two", [c, b], 0), ("one", [b, c], 1)):
        os.makedirs(f"{lab.root}/{name}", exist_ok=True)
        job = Job(nodes)
        assert job.restore(f"file://{lab.root}/{name}/gpt", disk=f"{lab.here}/disk") == step
        (folder,) = set(job.each("ckpt.settings['destination']"))
        assert (folder == lab.run) == (name == "one")
        job.save(step + 1, "object")
        job.close()


def test_a_spare_node_with_another_urls_folder_costs_no_step_on_disk(lab):
    a, b, spare, _ = lab.nodes
    options = {"disk": f"{lab.here}/disk", "object_every": 100}
    for name, nodes, step in (("other", [spare], 0), ("ours", [a, b], 0), ("ours", [spare, a], 1)):
        os.makedirs(f"{lab.root}/{name}", exist_ok=True)
        job = Job(nodes)
        assert job.restore(f"file://{lab.root}/{name}/gpt", **options) == step
        job.save(step + 1, "disk")
        for node in nodes:
            node.kill_all()
        job.kill()


@pytest.mark.sample(1)
@pytest.mark.parametrize("level", ["peer", "disk"])
def test_a_spare_node_with_another_urls_folder_costs_a_strict_job_no_step(lab, level):
    a, b, spare, clean = lab.nodes
    options = {"disk": f"{lab.here}/disk", "disk_every": 2, "object_every": 100}
    newest = 3 if level == "peer" else 4
    for name, nodes in (("other", [spare]), ("ours", [a, b])):
        os.makedirs(f"{lab.root}/{name}")
        url = f"file://{lab.root}/{name}/gpt"
        job = Job(nodes)
        assert job.restore(url, **options) == 0
        job.save(2, "disk")
        if name == "ours":
            job.save(newest, level)
            for node in nodes:  # Or the agents write the step to disk if a trainer dies first.
                os.kill(*agents(node), signal.SIGSTOP)
        for node in nodes:
            node.kill_all()
        job.kill()
    job = Job([spare, a], TIERKEEP_ACCEPT_OLDER="0")
    if level == "peer":
        job.refuses(["step 3", "without that node"], url, **options)
        job = Job([clean, a], TIERKEEP_ACCEPT_OLDER="0")
    assert job.restore(url, **options) == newest
    job.kill()


def test_an_agent_outlasts_a_schedulers_signals_and_is_restarted_after_a_kill(lab):
    job = started(nodes := lab.nodes[:2])
    os.kill(*agents(nodes[1]), signal.SIGKILL)
    job.save(1, "peer")
    pids = [pid for node in nodes for pid in agents(node)]
    for pid in pids:
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGTERM):
            os.kill(pid, number)
    job.save(2, "peer")
    assert [pid for node in nodes for pid in agents(node)] == pids
    job.kill()
    assert_nothing_is_left(nodes)  # After SIGTERM they wait for no restart.
    started(nodes, 2).kill()


STRANGER = """
import socket, ssl, sys
context = ssl._create_unverified_context()
context.load_cert_chain(sys.argv[2] + "/tls_cert", sys.argv[2] + "/tls_key")
with context.wrap_socket(socket.create_connection(sys.argv[1].split(":"))) as stream:
    try:
        stream.sendall(b"GET / HTTP/1.1\\r\\n\\r\\n")
        print(stream.recv(4))
    except OSError:
        print("refused")
"""


def test_two_jobs_on_the_same_nodes_have_their_own_agents_and_keys(lab):
    nodes = lab.nodes[:2]
    first, second = started(nodes), Job(nodes)
    assert second.restore(f"{lab.run}-2") == 0
    Job(nodes).refuses(["in use by a live job on n0"], lab.run, **SOON)
    address = re.search(r"n1 at ([\d.:]+)", first.each("status_lines")[0][0])[1]
    for job, answer in ((first, "b'HTTP'"), (second, "refused")):
        keys = job.each("os.path.dirname(ckpt.settings['agent'])")[0]
        assert nodes[0].run("stat", "--format=%a", keys) == "700\n"
        assert nodes[0].run(sys.executable, "-c", STRANGER, address, keys).strip() == answer
    stored = first.each("dist.distributed_c10d._get_default_store().list_keys()")[0]
    assert all(key.startswith("tierkeep/attempt/") for key in stored if "tierkeep" in key)
    second.save(7, "peer")
    second.close()
    first.save(1, "peer")
    first.close()
    assert_nothing_is_left(nodes)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_firewall_between_nodes_is_reported_on_all_ranks(lab, protocol):
    nodes = lab.nodes[:2]
    for node in nodes:
        node.run("ip", "rule", "add", "ipproto", protocol, "dport", "9180", "prohibit")
    words = [f"9180 by {protocol.upper()}", "TIERKEEP_JOB_PORTS"]
    Job(nodes, TIERKEEP_JOB_PORTS="9180").refuses(words, lab.run)
    assert_nothing_is_left(nodes)
    started(nodes, TIERKEEP_JOB_PORTS="9181-9182").kill()


def test_steps_reach_the_bucket_while_a_firewall_separates_running_agents(lab):
    nodes = lab.nodes[:2]
    with store(lab) as keys:
        url, options = f"s3://{BUCKET}/gpt", {"storage_options": dict(keys)}
        job = Job(nodes, TIERKEEP_JOB_PORTS="9180")
        assert job.restore(url, **options) == 0
        job.save(1, "object")
        for node, protocol in itertools.product(nodes, ["tcp", "udp"]):
            node.run("ip", "rule", "add", "ipproto", protocol, "dport", "9180", "prohibit")
        job.save(2, "object")
        job.close()
        job = Job(lab.nodes[2:])
        assert job.restore(url, **options) == 2
        job.kill()


def test_the_agents_use_the_jobs_interface_although_no_host_name_resolves(lab):
    a, b = nodes = lab.nodes[:2]
    lab.hosts.write_text("127.0.0.1 localhost\n")
    a.run("ip", "link", "add", "ib0", "type", "veth", "peer", "ib0", "netns", str(b.pid))
    for number, node in enumerate(nodes, 1):
        node.run("sh", "-c", f"ip addr add 10.78.0.{number}/24 dev ib0 && ip link set ib0 up")
    job = started(nodes, GLOO_SOCKET_IFNAME="ib0")
    assert "n1 at 10.78.0.2:" in job.each("status_lines")[0][0]
    job.save(1, "peer")
    job.kill()
    job = Job(nodes, GLOO_SOCKET_IFNAME="ib0", TIERKEEP_SOCKET_IFNAME="wlan")
    job.refuses(["n0 has no such interface", "ib0"], lab.run)


def test_agents_installed_on_only_some_nodes_are_an_error_unless_disabled(lab):
    a, b = nodes = lab.nodes[:2]
    socket = "/dev/shm/tierkeep-0/agent.sock"

    def install(node):
        node.start_agent(cluster=node.name)
        node.run("sh", "-c", f"mkdir -pm 700 /dev/shm/tierkeep-0 && ln -s {node.socket} {socket}")

    install(a)
    Job(nodes).refuses(["runs on n0, but none on n1"], lab.run, **SOON)
    install(b)
    Job(nodes).refuses(["n0 does not know the one on n1"], lab.run, **SOON)
    job = started(nodes, TIERKEEP_AGENT="job")
    job.save(1, "peer")
    job.kill()


def test_job_moved_to_other_nodes_neither_starts_over_nor_rolls_back(lab):
    a, b, c, d = lab.nodes
    for step, nodes, others in ((0, [a, b], [c, d]), (1, [b, c], [a, d])):
        job = started(nodes, step)
        job.save(step + 1, "peer")
        job.close()
        Job(others).refuses([f"--nodelist={nodes[0].name},{nodes[1].name}"], lab.run)
    removal = a.command("env", f"TIERKEEP_STATE_DIR={lab.root}/home", COMMAND, "rm", lab.run)
    assert subprocess.run(removal, check=False).returncode == 5
    for node in (b, c):
        node.run("mount", "-t", "tmpfs", "empty", f"{lab.here}/disk")
    Job([b, c]).refuses(["check that they are mounted"], lab.run)
    c.run("umount", f"{lab.here}/disk")
    started([c], 2).kill()
    job = Job([a, d], TIERKEEP_ACCEPT_OLDER="1")
    assert job.restore(lab.run) == 1
    job.kill()


@pytest.mark.sample(1)
@pytest.mark.parametrize(("ranks", "disk_every"), [([0], 100), ([0], 1), (None, 1), (None, None)])
def test_job_that_exits_normally_has_uploaded_its_last_step(lab, ranks, disk_every):
    job, disk = Job(lab.nodes[:2]), disk_every and f"{lab.here}/disk"
    options = {"ranks": ranks, "disk": disk, "disk_every": disk_every, "object_every": 100}
    assert job.restore(f"file://{lab.root}/gpt", **options) == 0
    job.save(1, "peer")
    job.save(2, "disk" if disk_every == 1 else "ram")
    job.each("ckpt.close(60)")
    assert not any(job.each("logged"))
    job.kill()
    assert tierkeep.latest_step(f"file://{lab.root}/gpt") == 2
    assert_nothing_is_left(lab.nodes)


@pytest.mark.long
def test_replicas_in_a_shared_folder_follow_ranks_that_change_nodes(lab):
    a, b, c, d = lab.nodes
    for step, nodes in enumerate(([a, b], [b, a], [c, d])):
        job = Job(nodes)
        assert job.restore(lab.root / "gpt", replicas=1, disk_every=100, **SOON) == step
        job.save(step + 1, "peer")
        job.close() if step else job.kill()
    assert_nothing_is_left(lab.nodes)


def test_read_only_job_starts_no_agents_and_unsafe_setups_fail_at_step_1(lab):
    nodes = lab.nodes[:2]
    job = Job(nodes)
    assert job.each(f"tierkeep.Checkpointer({lab.run!r}).latest_step()") == [None, None]
    assert not any(agents(node) or node.run("ls", "-A", f"{lab.here}/disk") for node in nodes)
    errors = job.errors(f"tierkeep.Checkpointer({lab.run!r}, agent=False, every=9).step(1, state)")
    assert all("agents are turned off" in error for error in errors)
    job.refuses(["must be on a shared file system"], f"file://{lab.run}")
    nodes[1].run("mount", "-t", "tmpfs", "-o", "ro", "broken", f"{lab.here}/disk")
    Job(nodes).refuses(["cannot be written on n1"], lab.run)


def test_ranks_without_a_process_group_need_a_shared_folder(lab):
    nodes = lab.nodes[:2]
    Job(nodes, NO_GROUP="1").refuses(["do not share", "init_process_group"], lab.run, **SOON)
    for run, level in ((lab.root / "gpt", "disk"), (f"file://{lab.root}/url", "object")):
        job = Job(nodes, NO_GROUP="1")
        assert job.restore(run) == 0
        job.save(1, level)
        job.close()
    two_launchers = Job([nodes[0]] * 2, NO_GROUP="1", LOCAL_WORLD_SIZE="1")
    assert two_launchers.restore(lab.run) == 0
    two_launchers.kill()


def test_job_with_an_explicit_launch_id_still_starts_its_own_agents(lab):
    """As those of torch.distributed.checkpoint."""
    job = Job(nodes := lab.nodes[:2])
    assert job.restore(lab.run, attempt_id="ab" * 16) == 0
    job.save(1, "peer")
    job.kill()
    until(lambda: "_whole" in nodes[1].run("find", lab.run), "the agents finish the step")


@pytest.mark.long
def test_slots_and_replicas_without_room_in_memory_are_stored_in_files(lab):
    a, b, spare = nodes = lab.nodes[:3]
    for node in nodes:
        node.run("mount", "-t", "tmpfs", "-o", "size=4m", "small", "/dev/shm")
    job = started([a, a, b], NUMBERS="400000")
    for step in (1, 2, 3):
        job.save(step, "peer")
    assert str(job.each("logged")).count("saves to files") == 2, "once for each node"
    a.cut()
    a.kill_all()
    job.kill()
    job = started([b, spare, spare], 3, NUMBERS="400000")
    job.save(4, "peer")
    job.close()
    assert_nothing_is_left([b, spare])
    assert not any(".slot" in node.run("find", lab.run) for node in (b, spare))


def test_memory_without_room_for_replicas_is_refused_on_every_rank(lab):
    a, b = lab.nodes[:2]
    sizes = {"NUMBERS": "400000", "TIERKEEP_RAM_BYTES_MAX": "20MiB"}
    Job([a, a, b, b], **sizes).refuses(["4 copies", "replicas=0"], lab.run)
    job = Job([a, a, b, b], **sizes)
    assert job.restore(lab.run, replicas=0) == 0
    job.save(1, "disk")
    job.close()
    assert_nothing_is_left([a, b])


def test_an_exception_on_one_rank_stores_the_newest_step_before_its_agent_is_killed(lab):
    run, job = f"file://{lab.root}/gpt", Job(lab.nodes[:2])
    assert job.restore(run, disk=f"{lab.here}/disk", disk_every=100, object_every=100) == 0
    job.save(1, "peer")
    job.each("rank and ckpt.__exit__(MemoryError, MemoryError(), None)")
    for node in lab.nodes[:2]:
        node.kill_all()
    job.kill()
    assert tierkeep.latest_step(run) == 1


@pytest.mark.long
def test_an_outage_skips_scheduled_steps_and_a_wait_for_them_raises(lab):
    job = started(lab.nodes[:2])
    job.save(1, "peer")
    lab.nodes[1].cut()
    for saved, skipped in job.each("[ckpt.step(n, state).progress().skipped for n in (2, 3)]"):
        assert saved is None and "does not answer" in skipped
    lab.nodes[1].reconnect()
    assert all("during an outage" in error for error in job.errors("ckpt.wait_all('ram')"))
    job.save(3, "ram")
    job.kill()
