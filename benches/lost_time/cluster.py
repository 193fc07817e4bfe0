"""Nodes and slow shared storage on one machine, in namespaces that end with their processes."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from scenario import Scenario

LIBC = ctypes.CDLL(None, use_errno=True)
NEW_MOUNTS, NEW_HOST_NAME, NEW_PIDS, NEW_NETWORK = 0x20000, 0x4000000, 0x20000000, 0x40000000
PR_SET_PDEATHSIG = 1
NODES_MAX = 250


def check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def wait_until(is_done: Callable[[], object], what: str, timeout_s: float = 60) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout_s:g} s for {what}")
        time.sleep(0.05)


def enter(process: int | str, *namespaces: str) -> None:
    for name in namespaces:
        with open(f"/proc/{process}/ns/{name}") as file:
            check(LIBC.setns(file.fileno(), 0))


def fork(work: Callable[[], object]) -> int:
    """Runs `work` in a child that dies with this process."""
    sys.stdout.flush()
    if pid := os.fork():
        enter("self", "pid")  # The caller may have chosen another namespace for this child.
        return pid
    try:
        check(LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL))
        work()
        os._exit(0)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)


def fork_isolated(work: Callable[[], object]) -> int:
    """Runs `work` in new namespaces. When it ends, the kernel kills every process in them."""

    def isolated() -> None:
        check(LIBC.unshare(NEW_MOUNTS | NEW_HOST_NAME | NEW_NETWORK))
        shell("mount --make-rprivate /; mount -t proc proc /proc; ip link set lo up")
        work()

    check(LIBC.unshare(NEW_PIDS))
    return fork(isolated)


def address_of(number: int) -> str:
    return f"10.79.0.{number + 1}"


def create_network(root: Path) -> None:
    """Call it only under `fork_isolated`. The network has no route to anything else."""
    prefixes = ("", "::ffff:")  # PyTorch looks up the IPv6 form.
    names = "".join(f"{p}{address_of(n)} node{n}\n" for p in prefixes for n in range(NODES_MAX))
    (root / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
    shell(f"mount --bind '{root}/hosts' /etc/hosts; ip link add hub up type bridge")


def mount_storage(root: Path, mb_s: int) -> Path:
    """All nodes share the rate. FUSE drops the cached pages of a file whenever it is opened."""
    server, shared, rate = root / "server", root / "shared", mb_s * 10**6
    server.mkdir(exist_ok=True)
    shared.mkdir()
    limits = f"--read-rate={rate} --write-rate={rate}"
    shell(f"bindfs --multithreaded -o big_writes {limits} '{server}' '{shared}'")

    probe = shared / "probe"
    probe.write_bytes(bytes(rate // 2))
    for _ in range(2):
        started = time.monotonic()
        probe.read_bytes()
        # Half a second, less the burst of 0.2 s that bindfs allows after a pause.
        if time.monotonic() - started < 0.25:
            raise RuntimeError("a cache makes reads of the storage faster than its limit")
    probe.unlink()
    return shared


class Node:
    """Has its own processes, address, host name, /dev/shm, /run and local disk."""

    def __init__(self, root: Path, number: int, scenario: Scenario) -> None:
        self.name, self.address, self.disk = f"node{number}", address_of(number), root / "disk"
        self.children: list[int] = []
        self.disk.mkdir(exist_ok=True)
        booted = root / self.name

        def boot() -> None:
            socket.sethostname(self.name)
            shell(f"mount -t tmpfs -o size={scenario.shm_mb}m tmpfs /dev/shm")
            if scenario.block_udp:
                shell("ip rule add ipproto udp prohibit")
            for folder in ("/run", self.disk):
                shell(f"mount -t tmpfs tmpfs '{folder}'")
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Reaps orphans.
            booted.touch()
            signal.pause()

        self.init = fork_isolated(boot)
        wait_until(booted.exists, self.name)
        inside = f"nsenter --target {self.init} --net"
        shell(f"""
            ip link add {self.name} type veth peer name eth0 netns {self.init}
            ip link set {self.name} master hub up
            {inside} ip address add {self.address}/24 dev eth0
            {inside} ip link set eth0 up
        """)

    def start(self, work: Callable[[], object], env: dict[str, str]) -> int:
        def inside() -> None:
            enter(self.init, "net", "uts", "mnt")
            os.environ.update(env, HOME=str(self.disk), TMPDIR=str(self.disk))
            work()

        enter(self.init, "pid")
        self.children.append(fork(inside))
        return self.children[-1]

    def reap(self, pid: int) -> None:
        os.waitpid(pid, 0)
        self.children.remove(pid)

    def destroy(self) -> None:
        os.kill(self.init, signal.SIGKILL)
        for pid in [*self.children, self.init]:
            os.waitpid(pid, 0)
