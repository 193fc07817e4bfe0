"""A shared folder with caches and with locks of one node: each node mounts it with bindfs (FUSE).
What bindfs cannot do is modelled by a library in front of libc.
"""

import contextlib
import itertools
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from chart import ROOT
from lab import COMMAND, Lab
from nodes_job import Job, cluster
from polling import until

import tierkeep

pytestmark = pytest.mark.system


@pytest.fixture
def lab():
    with cluster(2) as lab:
        lab.run = f"{lab.here}/disk/gpt"
        (lab.root / "server").mkdir()
        yield lab


def mount(lab, options):
    for node in lab.nodes:
        node.run("bindfs", "-o", options, str(lab.root / "server"), f"{lab.here}/disk")


@pytest.mark.sample(1)
@pytest.mark.parametrize("ranks", [None, [0]])
@pytest.mark.parametrize("agent", [False, None])
def test_job_saves_stops_and_resumes_on_a_caching_network_file_system(lab, ranks, agent):
    mount(lab, "attr_timeout=60,entry_timeout=60,negative_timeout=1")
    a, b = lab.nodes
    job = Job([a, a, b, b])
    assert job.restore(lab.run, ranks=ranks, disk_every=2, agent=agent) == 0
    assert [socket is None for socket in job.each("ckpt.settings['agent']")] == [agent is False] * 4
    for step in range(1, 10):
        job.save(step, "ram" if step % 2 else "disk")
    job.kill()  # Or retention may delete a directory during the search.
    assert not list((lab.root / "server").rglob("free-*")), "no file is kept for reuse"
    job = Job([b, a, b, a])
    assert job.restore(lab.run, ranks=ranks, agent=agent) == 9
    assert job.each("ckpt.stop_requested()") == [False] * 4
    job.each("rank or os.kill(os.getpid(), 15)")
    for step in (10, 11, 12):
        job.save(step, "disk")
        assert job.each("ckpt.stop_requested()") == [step == 12] * 4
    assert job.each("[line for line in logged if 'stop' not in line]") == [[]] * 4
    job.close()


def test_own_disks_behind_fuse_get_disk_replicas(lab):
    for node in lab.nodes:
        (lab.root / "server" / node.name).mkdir()
        node.run("bindfs", str(lab.root / "server" / node.name), f"{lab.here}/disk")
    job = Job(lab.nodes)
    assert job.restore(lab.run) == 0
    job.save(1, "disk")
    job.close()
    assert len(list(lab.root.glob("server/*/gpt/0*/*/rank-*.safetensors"))) == 4


def test_upload_overtakes_a_slow_disk_and_wait_all_waits_for_both(lab):
    node = lab.nodes[0]
    node.run("bindfs", "--write-rate=1M", str(lab.root / "server"), f"{lab.here}/disk")
    job = Job([node], NUMBERS=str(2**18))
    assert job.restore(f"file://{lab.root}/bucket/gpt", disk=f"{lab.here}/disk") == 0
    job.save(1, "ram")
    job.each("(last := ckpt.save(2, state)).wait('object', 60).step")
    assert job.each("last.progress().disk") == [False]
    job.each("ckpt.wait_all()")
    assert job.each("last.progress().disk") == [True]
    job.close()


def test_gc_on_another_node_leaves_the_file_that_a_rank_is_writing(lab):
    mount(lab, "negative_timeout=0")
    job = Job(lab.nodes[:1])
    assert job.restore(lab.run) == 0
    job.save(1, "disk")
    staged = lab.root / "server/gpt/_staging/rank-000000-0a.safetensors.4194305-00000000-0.part"
    staged.touch()
    lab.nodes[1].run(COMMAND, "gc", lab.run)
    assert staged.exists()
    job.kill()


def test_mount_that_hides_new_files_is_refused_with_the_option_to_fix(lab):
    mount(lab, "negative_timeout=60")
    Job(lab.nodes).refuses(["n1 still misses a file", "negative_timeout=0"], lab.run)


def test_mount_with_node_local_locks_is_refused_without_a_process_group(lab):
    mount(lab, "attr_timeout=0")
    Job(lab.nodes, NO_GROUP="1").refuses(["locks", "`localflock`"], lab.run)


MODEL = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#define REAL(f) ((int (*)())dlsym(RTLD_NEXT, #f))
#ifdef NO_LOCKS
int fcntl(int fd, int command, ...) { return errno = ENOSYS, command == F_SETLK ? -1 : 0; }
#elif NO_LINKS
int symlink(const char *text, const char *path) { return errno = EOPNOTSUPP, -1; }
#else
int fsync(int fd) {
    struct stat about;
    return !fstat(fd, &about) && S_ISDIR(about.st_mode) ? (errno = EINVAL, -1) : REAL(fsync)(fd);
}
#endif
"""

RANK = """
import sys, numpy, tierkeep
ckpt = tierkeep.Checkpointer(sys.argv[1], rank=0, world_size=2, ranks=[0])
ckpt.restore(state := {"w": numpy.ones(4)})
print("started")
ckpt.save(1, state).wait("disk")
"""


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("lack", "option"), [("NO_LOCKS", "`flock`"), ("NO_LINKS", "`mfsymlinks`"), ("NO_SYNC", "")]
)
def test_mount_lacking_a_system_call_works_or_names_the_option_to_fix(run, lack, option):
    library = run.with_name("model.so")
    cc = ["cc", "-std=gnu11", "-shared", "-fPIC", f"-D{lack}", "-xc", "-", "-o", library, "-ldl"]
    subprocess.run(cc, input=MODEL, text=True, check=True)
    env = os.environ | {"LD_PRELOAD": str(library)}
    done = subprocess.run(
        [sys.executable, "-c", RANK, run], env=env, capture_output=True, text=True
    )
    assert option in done.stderr
    assert (done.returncode, done.stdout) == ((1, "") if option else (0, "started\n")), done.stderr


def operations(*arguments):
    script = ROOT / "benches/nodes/shared_folder.py"
    command = [sys.executable, script, "--count", *map(str, arguments)]
    return json.loads(subprocess.check_output(command))["by_file"]


@pytest.mark.long
def test_a_rank_touches_only_its_own_files_however_many_steps_are_kept():
    """Leaves out what depends on time: how often each node and the leader look for news."""
    found = operations("--nodes", 2, "--ranks", 4, "--saves", 4)
    assert 0 < found["shards"] <= 10 * 8, found  # If each rank sealed, they would be 15 for each.
    few, many = (operations("--nodes", 1, "--ranks", 1, "--kept", kept) for kept in (10, 60))
    assert 0 < many["step folders"] <= few["step folders"] + 4, (few, many)


@contextlib.contextmanager
def outage(
    lab: Lab, only: int | None = None, seconds_max: float = 30
) -> Iterator[Callable[[], None]]:
    """Every call to the mounts blocks, as on NFS without its server. `only` names one node.

    The servers come back after `seconds_max`, so that a job that waits for them fails the test and
    does not hang. Long work calls the result to show progress, which starts that time again.
    """
    nodes = lab.nodes if only is None else [lab.nodes[only]]
    pids = [pid for node in nodes for pid in node.pids()]
    servers = [pid for pid in pids if Path(f"/proc/{pid}/comm").read_text() == "bindfs\n"]
    assert len(servers) == len(nodes)

    def send(number: int) -> None:
        for pid in servers:
            os.kill(pid, number)

    def start_rescue() -> threading.Timer:
        timer = threading.Timer(seconds_max, send, [signal.SIGCONT])
        timer.start()
        return timer

    def renew() -> None:
        nonlocal rescue
        assert not rescue.finished.is_set(), "training has waited for the end of the outage"
        rescue.cancel()
        rescue = start_rescue()

    send(signal.SIGSTOP)
    rescue = start_rescue()
    try:
        yield renew
        renew()
    finally:
        rescue.cancel()
        send(signal.SIGCONT)


def test_steps_reach_other_nodes_while_the_file_server_hangs(lab):
    mount(lab, "attr_timeout=0,entry_timeout=0")
    job = Job(lab.nodes)
    assert job.restore(lab.run, replicas=1) == 0
    job.save(1, "disk")
    job.save(2, "peer")
    with outage(lab):
        for step in range(3, 9):
            job.save(step, "peer")
    job.save(9, "disk")
    assert job.each("[line for line in logged if 'disk replica' in line]") == [[]] * 2
    job.close()


@pytest.mark.parametrize(("nodes", "first_tier"), [(1, "object"), (2, "disk")])
def test_steps_reach_the_bucket_while_one_disk_hangs(lab, nodes, first_tier):
    last = lab.nodes[nodes - 1]
    disk = f"{lab.here}/disk"
    last.run("bindfs", "-o", "attr_timeout=60,entry_timeout=60", f"{lab.root}/server", disk)
    job = Job(lab.nodes[:nodes])
    url = f"file://{lab.root}/gpt"
    options = {"object_every": 1 if first_tier == "object" else 2, "object_keep_every": 6}
    assert job.restore(url, disk=disk, object_compress=True, **options) == 0
    job.save(1, first_tier)
    job.each("ckpt.wait_all()")
    with outage(lab, only=nodes - 1):
        job.save(3, "ram")  # The next save shows that the disk is behind.
        for step in range(4, 12, 2):
            job.save(step, "object")
    job.close()
    assert {6, 10} <= {info.step for info in tierkeep.steps(url)}


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("nodes", "options"),
    [
        ([0, 1], {}),
        long([0], {}),
        long([0], {"slots": 1}),
        long([0, 0], {"busy": "skip"}),
        long([0, 0], {"replicated": ["w"], "disk_every": 1000}),
        long([0, 1], {"disk_every": 1000}),
        long([0, 1], {"ranks": [0]}),
        long([0, 1], {"every_minutes": 1e-6}),
        long([0, 1], {"every": "auto"}),
        long([0, 1], {"replicas": 1}),
    ],
    ids=str,
)
def test_training_continues_while_the_file_server_is_down(
    lab: Lab, nodes: list[int], options: dict[str, object]
) -> None:
    mount(lab, "attr_timeout=0,entry_timeout=0")
    job = Job([lab.nodes[node] for node in nodes])
    assert job.restore(lab.run, **options) == 0

    def train(steps: range) -> None:
        for step in steps:
            assert not any(job.each(f"(ckpt.step({step}, state), ckpt.stop_requested())[1]"))

    train(range(1, 4))
    with outage(lab) as renew:
        for first in range(4, 404, 20):
            train(range(first, first + 20))
            renew()
    job.each("ckpt.save(1000, state, tags=['last']).wait('disk', 60) and None")
    job.close()


@pytest.mark.parametrize(
    ("options", "cut_off", "order"),
    [
        ({"every": "auto"}, 0, [0, 1]),
        long({"every": "auto"}, 0, [1, 0]),
        long({"every": "auto"}, 1, [0, 1]),
        long({"every_minutes": 0.01}, 1, [0, 1]),
        long({"every": 5}, 0, [0, 1]),
        long({"every": "auto", "agent": None}, 0, [1, 0]),
    ],
    ids=str,
)
def test_ranks_save_and_stop_together_while_one_node_lacks_the_file_server(
    lab: Lab, options: dict[str, object], cut_off: int, order: list[int]
) -> None:
    """Otherwise a save with a collective in it would hang. Without agents, the ranks agree
    through the file server.
    """
    mount(lab, "attr_timeout=0,entry_timeout=0")
    job = Job(lab.nodes)
    assert job.restore(lab.run, **{"agent": False, **options}) == 0
    steps = itertools.count(1)

    def train() -> tuple[int, bool, bool]:
        step = next(steps)
        time.sleep(0.1)
        calls = f"[ckpt.step({step}, state) is not None, ckpt.stop_requested()]"
        first, second = (job.each(f"rank == {rank} and {calls}")[rank] for rank in order)
        assert first == second, step
        return step, *first

    for _ in range(5):
        train()
    with outage(lab, cut_off, seconds_max=120):  # A save may wait 10 s for the other's shards.
        if order[0] == cut_off:  # This rank puts the stop off until the server is back.
            while "could not" not in "".join(job.each("logged")[cut_off]):
                train()
            job.each(f"rank == {cut_off} or os.kill(os.getpid(), 15)")
        saves = 0
        for _ in range(30):
            saves += train()[1]
            if saves == 4:
                break
    job.each(f"rank != {cut_off} or os.kill(os.getpid(), 15)")
    stops = False
    while not stops:
        step, _, stops = train()
    assert "same numbers" not in str(job.each("logged"))
    job.close()
    assert list(lab.root.glob(f"server/gpt/{step:020}/*/CHECKPOINT.json"))


@pytest.mark.parametrize("agent", [False, long(None)])
def test_wait_ends_if_a_node_without_the_file_server_skips_the_step(
    lab: Lab, agent: bool | None
) -> None:
    mount(lab, "attr_timeout=0,entry_timeout=0")
    job = Job(lab.nodes)
    assert job.restore(lab.run, slots=2, agent=agent) == 0
    job.save(1, "disk")
    job.save(2, "disk")
    with outage(lab, 1, seconds_max=120):
        for step in itertools.count(3):
            if job.each(f"rank == 1 and ckpt.step({step}, state).is_skipped_by_outage")[1]:
                break
        job.each(f"rank == 0 and ckpt.step({step}, state).step")
        errors = job.errors("ckpt._saves.newest.wait('ram', 60)")
    assert "rank 1 has skipped it" in errors[0]
    job.each("ckpt.save(1000, state, tags=['last']).wait('disk', 60) and None")
    job.close()


@pytest.mark.long
def test_slots_in_files_are_skipped_in_an_outage_and_a_pin_logs_its_wait(lab: Lab) -> None:
    mount(lab, "attr_timeout=0,entry_timeout=0")
    lab.nodes[0].run("mount", "-o", "remount,size=4m", "/dev/shm")
    job = Job([lab.nodes[0]] * 2, NUMBERS="1000000")
    assert job.restore(lab.run) == 0
    job.save(1, "disk")
    with outage(lab):
        assert all(job.each("ckpt.step(2, state).is_skipped_by_outage"))
        job.send("ckpt.pin(1)")
        time.sleep(3)
    job.values()
    assert all("training waits" in "".join(lines) for lines in job.each("logged"))
    job.save(3, "disk")
    job.close()


@pytest.mark.parametrize(
    ("nodes", "agent"),
    [
        ([0], None),
        long([0, 0], None),
        long([0, 1], None),
        long([0, 1], False),
    ],
    ids=str,
)
def test_exception_reaches_the_script_while_the_file_server_hangs(
    lab: Lab, nodes: list[int], agent: bool | None
) -> None:
    mount(lab, "attr_timeout=0,entry_timeout=0")
    job = Job([lab.nodes[node] for node in nodes])
    assert job.restore(lab.run, agent=agent) == 0
    job.save(1, "disk")
    with outage(lab, seconds_max=150):
        job.each("ckpt.step(2, state).step")
        assert job.each("fail()") == ["ValueError('a bad batch')"] * len(nodes)
        if (nodes, agent) == ([0, 1], None):  # These ranks wait long for their agents.
            assert all("a bad batch" in "".join(lines) for lines in job.each("logged"))
    job.kill()


def test_start_names_the_folder_that_hangs_and_goes_on_when_it_answers(tmp_path):
    server, folder = tmp_path / "server", tmp_path / "mount"
    server.mkdir()
    folder.mkdir()
    script = "import sys, tierkeep; tierkeep.Checkpointer(sys.argv[1]).close()"
    command = [sys.executable, "-c", script, folder / "run"]
    with subprocess.Popen(["bindfs", "-f", "-o", "attr_timeout=60", server, folder]) as bindfs:
        try:
            until(folder.is_mount)
            bindfs.send_signal(signal.SIGSTOP)
            job = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
            has_logged = select.select([job.stderr], [], [], 60)[0]
            bindfs.send_signal(signal.SIGCONT)
            log = job.communicate(timeout=60)[1]
        finally:
            bindfs.send_signal(signal.SIGCONT)
            subprocess.run(["umount", "--lazy", folder], check=True)
    assert has_logged
    assert f"{folder}/run does not answer" in log
    assert job.returncode == 0, log
