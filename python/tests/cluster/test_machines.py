"""Real kernels: cgroup v2, NFS, systemd and power cuts. Tests share the guests."""

from __future__ import annotations

import random
import shlex
import time
from collections.abc import Iterator

import pytest
from machines import Guest, Lab
from repository import ROOT

pytestmark = pytest.mark.long

WARNING = "tierkeep saves to files in"
UNIT = ROOT / "node-agent/systemd/tierkeep-agent.service"
DEVICES = {"ext4": "/dev/vdc", "xfs": "/dev/vdd", "btrfs": "/dev/vde"}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with Lab(tmp_path_factory.mktemp("machines")) as lab:
        yield lab


@pytest.fixture(scope="module")
def node(lab: Lab) -> Guest:
    return Guest(lab, "a", disks=["1G"] * len(DEVICES))


@pytest.fixture(scope="module")
def server(lab: Lab) -> Guest:
    server = Guest(lab, "server", disks=["512M"])
    server.export()
    return server


@pytest.fixture(params=["4.2", "3"])
def nfs(request: pytest.FixtureRequest, node: Guest, server: Guest) -> str:
    """A folder that both guests have mounted with this version of NFS."""
    for guest in (node, server):
        guest.mount(request.param, f"/nfs/{request.param}")
    return f"/nfs/{request.param}/{request.param}"


def crash_and_resume(guests: list[Guest], arguments: str, cgroup: str | None = None) -> int:
    """Rank i runs on `guests[i]`. Returns how often the first start has warned of memory."""

    def start(more: str, *expected: str) -> str:
        size = f"WORLD_SIZE={len(guests)} LOCAL_WORLD_SIZE={guests.count(guests[0])}"
        jobs = [
            guest.train(f"{arguments} disk_every=4 --steps 2 {more}", f"RANK={rank} {size}", cgroup)
            for rank, guest in enumerate(guests)
        ]
        for job in jobs:
            for pattern in expected:
                job.expect(pattern)
        return "".join(job.wait().text for job in jobs)

    log = start("--crash", "^trained")
    start("", "^resumed 2", "^closed")
    guests[-1].script(f"/lab/check.py {arguments.split()[0]} 4 4").expect()
    return log.count(WARNING)


def test_page_cache_counts_as_free_memory(node: Guest) -> None:
    group = node.cgroup("cache", mib=60)
    node.start("truncate -s 80M /tmp/data && cat /tmp/data >/dev/null", cgroup=group).expect()
    assert crash_and_resume([node], "/tmp/cache --mib 2", group) == 0


@pytest.mark.parametrize(
    ("name", "ranks", "arguments"),
    [
        ("single", 1, "--mib 20"),
        ("budget", 1, "--mib 20 ram_bytes_max=100_000_000"),
        ("ranks", 2, "--mib 8"),
    ],
)
def test_a_job_without_room_under_its_limit_saves_through_files(
    node: Guest, name: str, ranks: int, arguments: str
) -> None:
    group = node.cgroup(name, mib=56)
    assert crash_and_resume([node] * ranks, f"/tmp/{name} {arguments}", group) == 1
    assert "oom_kill 0" in node.root(f"cat /sys/fs/cgroup/{name}/memory.events")


def test_two_nodes_share_a_run_on_nfs(node: Guest, server: Guest, nfs: str) -> None:
    assert crash_and_resume([node, server], f"{nfs}/shared") == 0


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_job_with_a_small_dev_shm_saves_through_files_on_nfs(
    node: Guest, nfs: str, ranks: int
) -> None:
    node.root("mount -t tmpfs -o size=2M small /dev/shm")
    try:
        assert crash_and_resume([node] * ranks, f"{nfs}/small-{ranks} --mib 1") == 1
    finally:
        node.root("umount --lazy /dev/shm")


def test_training_continues_while_nfs_is_down(node: Guest, server: Guest, nfs: str) -> None:
    arguments = "--pause 3 --steps 30"
    jobs = [node.train(f"{nfs}/outage-1 {arguments}")]
    for rank in (0, 1):
        env = f"RANK={rank} WORLD_SIZE=2 LOCAL_WORLD_SIZE=2"
        jobs.append(node.train(f"{nfs}/outage-2 {arguments}", env))
    for job in jobs:
        job.expect("^step 5 took")
    server.cable(is_plugged=False)
    try:
        for job in jobs:
            job.expect("^step 15 took").expect("does not answer")
    finally:
        server.cable(is_plugged=True)
    for job in jobs:
        print("seconds in each step():", *job.expect().matches(r"took (\S+)$"))
    for ranks in (1, 2):
        node.script(f"/lab/check.py {nfs}/outage-{ranks} 30 30").expect()


def test_only_a_silent_node_loses_its_run_on_nfs(node: Guest, server: Guest, nfs: str) -> None:
    run = f"{nfs}/lease"
    old = node.train(f"{run} --pause 3").expect("^step 4 took")
    node.cable(is_plugged=False)
    try:
        second = server.train(f"{run} --steps 0")
        # NFS 4 may block it inside `open`, while the server recalls the silent node's delegation.
        if nfs.endswith("/3"):
            second.expect("on host a: waiting")
        time.sleep(30)
        node.cable(is_plugged=True)
        second.expect(r"owned by live process \d+ on host a")
        node.cable(is_plugged=False)
        new = server.train(f"{run} --steps 1 --wait").expect("^resumed [1-9]").expect()
    finally:
        node.cable(is_plugged=True)
    old.expect("FencedError").wait()
    (step,) = new.matches(r"^disk (\d+)$")
    server.script(f"/lab/check.py {run} {step} {step}").expect()
    node.train(f"{run} --steps 0").expect(f"^resumed {step}:").expect()


def test_acknowledged_steps_survive_power_cuts(node: Guest) -> None:
    mount = "\n".join(f"mount -m -t {fs} {at} /mnt/{fs}" for fs, at in DEVICES.items())
    node.root("\n".join(f"mkfs.{fs} -q {at}" for fs, at in DEVICES.items()))
    node.root(f"{mount}; chmod 777 /mnt/*; sync")
    for cut in range(2):
        jobs = {fs: node.train(f"/mnt/{fs}/run keep_every=3 --wait") for fs in DEVICES}
        for job in jobs.values():
            job.expect("^disk")
        time.sleep(random.uniform(0, 2))
        node.root("\n".join(f"echo unsynced >/mnt/{fs}/control{cut}" for fs in DEVICES))
        node.power_cut()
        node.power_on()
        node.root(mount)
        controls = node.start(f"cat /mnt/*/control{cut}").wait().lines
        assert controls.count("unsynced") < len(DEVICES), "the power cut has lost nothing"
        for fs, job in jobs.items():
            last = job.matches(r"^disk (\d+)$")[-1]
            node.script(f"/lab/check.py /mnt/{fs}/run {last} 3").expect()


def test_steps_in_the_system_agent_survive_a_logout_and_a_restart(lab: Lab) -> None:
    guest = Guest(lab, "b", has_systemd=True)
    logout = """systemd-run --quiet --wait -p User=user -p PAMName=lab-login touch /dev/shm/control
        while [ -e /run/systemd/users/1000 ]; do sleep 1; done; loginctl >/dev/null; ls /dev/shm"""
    restart = """systemctl restart tierkeep-agent
        until [ -S /run/tierkeep/agent.sock ]; do sleep 1; done"""
    assert "control" not in guest.root(logout), "this host deletes nothing at a logout"
    guest.root(f"""install -D /lab/bin/tierkeep /usr/local/bin/tierkeep
        printf %s {shlex.quote(UNIT.read_text())} >/etc/systemd/system/{UNIT.name}
        {restart}""")
    job = guest.train("/tmp/run disk_every=1000 --steps 2 --hang").expect("^trained")
    assert job.matches("/run/tierkeep/agent.sock")
    guest.root(f"{logout}; {restart}")
    assert guest.root("find /tmp/run -name '*.safetensors'") == ""
    guest.script("/lab/check.py /tmp/run 2 2").expect()
