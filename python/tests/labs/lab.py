"""A cluster on one machine: each node has its own network, host name, /dev/shm and disk.

    python python/tests/labs/lab.py --nodes 4

The nodes are joined by a bridge, which lies in a namespace too: the machine's own network is not
touched. Every node has the same paths (`here/...`), each in its own mounts: what one node writes no
other sees. Needs root, or the rights to make namespaces and mounts, and `ip`, `tc`, `nsenter`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import secrets
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

COMMAND = str(Path(sys.executable).with_name("tierkeep"))
GOSSIP_PORT = 9178
# Where no node is: a store that all of them reach, say.
HUB = "10.77.255.1"
TOOLS = ("ip", "tc", "nsenter", "unshare", "mount")


class LabUnavailableError(Exception):
    """This machine has no rights, or no tools, for a lab."""


def run(*command: str) -> str:
    """Runs a tool of the host's; its output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LabUnavailableError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
    return done.stdout


class Node:
    """One host: `here` is its directory, by the same path as on all other nodes."""

    def __init__(self, lab: Lab, index: int) -> None:
        self.lab = lab
        self.name = f"n{index}"
        self.namespace = f"{lab.word}-{self.name}"
        self.address = f"10.77.{index // 250}.{index % 250 + 1}"
        # As the host sees it; on the node it is `lab.here`.
        self.root = lab.root / self.name
        self.processes: list[subprocess.Popen[Any]] = []
        self.labels: dict[str, str] = {}
        # The `tierkeep` command that its agent is started with.
        self.program = COMMAND
        # More variables for its agent.
        self.variables: dict[str, str] = {}
        self._holder: subprocess.Popen[str] | None = None

    def begin(self) -> None:
        """Plugs it in."""
        self.root.mkdir()
        hub, plug = self.lab.hub, f"v{self.name}"
        run("ip", "netns", "add", self.namespace)
        pair = ("type", "veth", "peer", "name", plug, "netns", hub)
        run("ip", "-n", self.namespace, "link", "add", "eth0", *pair)
        run("ip", "-n", hub, "link", "set", plug, "master", "br0", "up")
        run("ip", "-n", self.namespace, "addr", "add", f"{self.address}/16", "dev", "eth0")
        run("ip", "-n", self.namespace, "link", "set", "eth0", "up")
        run("ip", "-n", self.namespace, "link", "set", "lo", "up")
        # A process that holds the mounts for as long as the node is there.
        hold = (
            f"mount --make-rprivate / && mount --bind {self.root} {self.lab.here} && "
            f"hostname {self.name} && mount --bind {self.lab.hosts} /etc/hosts && "
            f"mkdir -p {self.lab.here}/ram {self.lab.here}/disk && {self._mount()} && "
            f"{self._mount_disk()} && echo ready && exec sleep infinity"
        )
        self._holder = subprocess.Popen(
            ["ip", "netns", "exec", self.namespace, "unshare", "-mu", "sh", "-c", hold],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self._holder.stdout is not None
        if self._holder.stdout.readline().strip() != "ready":
            assert self._holder.stderr is not None
            raise LabUnavailableError(f"{self.name}: {self._holder.stderr.read().strip()}")

    def _mount(self) -> str:
        size = f"size={self.lab.ram_mib}m"
        mount = f"mount -t tmpfs -o {size} tierkeep-lab"
        return f"{mount} {self.lab.here}/ram && {mount} /dev/shm"

    def _mount_disk(self) -> str:
        """A new file system for its disk, if the lab's disks have a size."""
        if self.lab.disk_mib is None:
            return "true"
        image = f"{self.lab.here}/disk.img"
        return (
            f"rm -f {image} && truncate -s {self.lab.disk_mib}M {image} && "
            f"mkfs.ext4 -q -m 0 {image} && mount -o loop {image} {self.lab.here}/disk"
        )

    @property
    def pid(self) -> int:
        """The process that holds its mounts."""
        assert self._holder is not None
        return self._holder.pid

    def command(self, *command: str) -> list[str]:
        """The words that run a command on this node, which does not see the test's RAM."""
        enter = ["nsenter", "--target", str(self.pid), "--mount", "--net", "--uts", "--"]
        return ["env", "--unset=TIERKEEP_RAM_DIR", *enter, *command]

    def start(self, *command: str, **options: Any) -> subprocess.Popen[Any]:
        """Starts a process on it."""
        process = subprocess.Popen(self.command(*command), **options)
        self.processes.append(process)
        return process

    def run(self, *command: str) -> str:
        """Runs a command on it; its output."""
        return run(*self.command(*command))

    # -- its agent ---------------------------------------------------------------------------

    @property
    def log(self) -> Path:
        return self.root / "agent.log"

    @property
    def socket(self) -> str:
        """As trainers on it find it."""
        return f"{self.lab.here}/agent.sock"

    def start_agent(self, **settings: str) -> subprocess.Popen[Any]:
        """Starts `tierkeep agent`, and waits until it serves trainers."""
        seeds = ",".join(f"{node.address}:{GOSSIP_PORT}" for node in self.lab.nodes)
        lines = {
            "gossip": f"{self.address}:{GOSSIP_PORT}",
            "seeds": seeds,
            "node": self.name,
            "cluster_key": f"{self.lab.here}/cluster.key",
            "ram_dir": f"{self.lab.here}/ram/tierkeep",
            "socket": self.socket,
            **self.lab.transport,
            **settings,
        }
        (self.root / "cluster.key").write_text(self.lab.key)
        text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in lines.items())
        if self.labels:
            text += "[labels]\n" + "".join(f'{k} = "{v}"\n' for k, v in self.labels.items())
        (self.root / "agent.toml").write_text(text)
        (self.root / "agent.sock").unlink(missing_ok=True)
        with self.log.open("ab") as log:
            variables = (f"{name}={value}" for name, value in self.variables.items())
            state = f"TIERKEEP_STATE_DIR={self.lab.here}/state"
            command = (self.program, "agent", "--config", f"{self.lab.here}/agent.toml")
            agent = self.start("env", state, *variables, *command, stdout=log, stderr=log)
        end = time.monotonic() + 20
        while not (self.root / "agent.sock").exists():
            if agent.poll() is not None or time.monotonic() > end:
                raise RuntimeError(f"{self.name} has no agent: {self.log.read_text()}")
            time.sleep(0.01)
        return agent

    def members(self, end: float) -> list[str]:
        """The nodes that its agent sees. Tries until `end`, because an agent opens the socket for
        `status` a moment after that for trainers.
        """
        while True:
            try:
                return [member["name"] for member in self.status()["members"]]
            except LabUnavailableError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.05)

    def status(self) -> Any:
        """`tierkeep status --cluster` there."""
        control = self.variables.get("TIERKEEP_CONTROL")
        command = (self.program, "status", "--cluster", "--json")
        if control:
            return json.loads(self.run("env", f"TIERKEEP_CONTROL={control}", *command))
        text = self.run(*command, "--agent", self.socket)
        return json.loads(text)

    def last_words(self) -> str:
        """For errors: the exit codes of its processes, and the end of its agent's log."""
        codes = [process.poll() for process in self.processes]
        return f"{self.name} has the exit codes {codes}:\n{self.log.read_text()[-4000:]}"

    # -- what happens to it ------------------------------------------------------------------

    def cut(self) -> None:
        """Its cable is out."""
        run("ip", "-n", self.lab.hub, "link", "set", f"v{self.name}", "down")

    def reconnect(self) -> None:
        """Its cable is in again."""
        run("ip", "-n", self.lab.hub, "link", "set", f"v{self.name}", "up")

    def _signal(self, number: int) -> None:
        for process in self.processes:
            process.send_signal(number)

    def hang(self) -> None:
        """Its processes stand still. Its kernel takes connections, and nothing answers them."""
        self._signal(signal.SIGSTOP)

    def wake(self) -> None:
        """Its processes go on where they stood."""
        self._signal(signal.SIGCONT)

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Every process on it ends, by this signal."""
        self._signal(number)
        for process in self.processes:
            process.wait(20)
        self.processes.clear()

    def pids(self) -> list[int]:
        """All processes on it, also those that a job has started."""
        return sorted({*map(int, run("ip", "netns", "pids", self.namespace).split())} - {self.pid})

    def kill_all(self) -> None:
        """Kills those, as a power cut or the end of a control group does."""
        while pids := self.pids():
            handles = []
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    handles.append(os.pidfd_open(pid))
                    os.kill(pid, signal.SIGKILL)
            # A process leaves `pids` with its first thread, while the others still use its files.
            for handle in handles:
                ended = select.poll()
                ended.register(handle, select.POLLIN)
                ended.poll(20_000)
                os.close(handle)
        self.kill()

    def lose(self) -> None:
        """It is gone, with memory and disk: the others hear nothing of it, not even its end."""
        self.cut()
        self.kill()

    def reboot(self) -> None:
        """It comes back after `lose`, with its disk and with empty memory."""
        self.run("sh", "-c", f"umount {self.lab.here}/ram && umount -l /dev/shm && {self._mount()}")
        self.reconnect()

    def replace(self) -> None:
        """Another host in its place: the same name and address, and nothing on it."""
        disk = f"{self.lab.here}/disk"
        clear = f"rm -rf {disk} && mkdir {disk}" if self.lab.disk_mib is None else f"umount {disk}"
        self.run("sh", "-c", f"{clear} && {self._mount_disk()}")
        self.reboot()

    def end(self) -> None:
        self.kill()
        if self._holder is not None and self._holder.poll() is None:
            self.kill_all()
            self._holder.kill()
            self._holder.wait(20)
        with contextlib.suppress(LabUnavailableError):
            run("ip", "netns", "del", self.namespace)


class Lab:
    """Nodes, joined by a bridge; gone at the end, with all that was on them."""

    def __init__(
        self,
        nodes: int,
        ram_mib: int = 1024,
        transport: dict[str, str] | None = None,
        disk_mib: int | None = None,
    ):
        self.word = f"tklab{os.getpid()}{secrets.token_hex(2)}"
        self.hub = f"{self.word}-hub"
        self.ram_mib = ram_mib
        # The size of each node's disk. None: a folder of the machine's disk.
        self.disk_mib = disk_mib
        self.transport = {"insecure": "true"} if transport is None else transport
        self.key = secrets.token_hex(16)
        self.root = Path(tempfile.mkdtemp(prefix="tierkeep-lab-"))
        self.here = self.root / "here"
        self.here.mkdir()
        # The nodes' /etc/hosts.
        self.hosts = self.root / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        self.nodes: list[Node] = []
        self._count = nodes

    def __enter__(self) -> Lab:
        try:
            check()
            run("ip", "netns", "add", self.hub)
            # An address of its own: it takes the lowest of its ports' otherwise, another one as
            # nodes come and go, and what the others send to it is lost until they ask again.
            bridge = ("br0", "address", "02:00:0a:4d:ff:01", "type", "bridge")
            run("ip", "-n", self.hub, "link", "add", *bridge)
            run("ip", "-n", self.hub, "link", "set", "br0", "up")
            run("ip", "-n", self.hub, "addr", "add", f"{HUB}/16", "dev", "br0")
            run("ip", "-n", self.hub, "link", "set", "lo", "up")
            self.add(self._count)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.nodes:
            node.end()
        with contextlib.suppress(LabUnavailableError):
            run("ip", "netns", "del", self.hub)
        shutil.rmtree(self.root, ignore_errors=True)

    def add(self, count: int = 1) -> list[Node]:
        """More nodes."""
        new = [Node(self, len(self.nodes) + index) for index in range(count)]
        for node in new:
            self.nodes.append(node)
            with self.hosts.open("a") as hosts:
                hosts.write(f"{node.address} {node.name}\n")
            node.begin()
        return new

    def start_agents(self, **settings: str) -> None:
        """An agent on each node; returns when all see all."""
        for node in self.nodes:
            node.start_agent(**settings)
        self.gathered(self.nodes)

    def gathered(self, nodes: Sequence[Node], within: float = 20) -> None:
        """Waits until these nodes see each other, and nobody else."""
        wanted = sorted(node.name for node in nodes)
        end = time.monotonic() + within
        for node in nodes:
            while (seen := node.members(end)) != wanted:
                if time.monotonic() > end:
                    missing = [other.last_words() for other in nodes if other.name not in seen]
                    raise TimeoutError(
                        "\n".join([f"{node.name} sees {seen}, not {wanted}", *missing])
                    )
                time.sleep(0.05)

    def limit(self, mbit: int) -> None:
        """Links are this fast from here on, in each direction."""
        shape = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "1mb", "latency", "100ms")
        for node in self.nodes:
            run("tc", "-n", node.namespace, "qdisc", "replace", "dev", "eth0", *shape)
            run("tc", "-n", self.hub, "qdisc", "replace", "dev", f"v{node.name}", *shape)


def check() -> None:
    """Raises LabUnavailableError, with what is missing."""
    missing = [tool for tool in TOOLS if shutil.which(tool) is None]
    if missing:
        raise LabUnavailableError(f"{', '.join(missing)} not found: `make lab-tools` installs them")
    if os.geteuid() != 0:
        raise LabUnavailableError("namespaces and mounts want root")


@contextlib.contextmanager
def lab(nodes: int, **options: Any) -> Iterator[Lab]:
    """A lab with an agent on each node."""
    with Lab(nodes, **options) as made:
        made.start_agents()
        yield made


def main() -> int:
    parser = argparse.ArgumentParser(description="Start a cluster of agents to play with.")
    parser.add_argument("--nodes", type=int, default=4, help="how many (default: 4)")
    parser.add_argument("--mbit", type=int, help="speed of each link; default: as fast as it goes")
    args = parser.parse_args()
    try:
        with lab(args.nodes) as made:
            if args.mbit:
                made.limit(args.mbit)
            print(f"{args.nodes} nodes; on each, {made.here} is its own. A shell on one of them:")
            for node in made.nodes:
                print(f"  {node.name} at {node.address}:  {' '.join(node.command('bash'))}")
            print(f"There, as in:  {COMMAND} status --cluster --agent {made.nodes[0].socket}")
            print("Ctrl-C ends it all.")
            with contextlib.suppress(KeyboardInterrupt):
                signal.pause()
    except LabUnavailableError as e:
        print(f"error: no lab here: {e}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
