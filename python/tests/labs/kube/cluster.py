"""The control plane and the nodes. Each is a set of namespaces that ends with this process."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import polling
from chart import Object
from lab import LabUnavailableError, check

from kube import cgroups, images
from kube.images import TOOLS

HERE = Path(__file__).resolve().parent
HUB_IP, API_IP, DNS_IP = "10.200.0.1", "10.96.0.1", "10.96.0.10"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
#: The limit of every wait. It is for what hangs, and far above what a slow machine needs.
WAIT_S = 300

T = TypeVar("T")


def until(probe: Callable[[], T | None], what: str) -> T:
    """`polling.until` with this lab's limit, and with pauses for probes that start kubectl."""
    return polling.until(probe, what, WAIT_S, pause=0.25)


def run(*words: str | Path, stdin: str = "", **options: Any) -> str:
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{' '.join(map(str, words))}\n{done.stdout}{done.stderr}"
    return done.stdout


class Machine:
    """A script that runs as process 1 of new namespaces."""

    def __init__(self, log: Path, script: str, **env: str) -> None:
        words = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--uts", "--ipc"]
        words += ["--pid", "--kill-child", "--mount-proc", str(HERE / script)]
        env |= {"PATH": SYSTEM_PATH, "KUBE_TOOLS": str(TOOLS)}
        self._log = log
        with log.open("a") as file:
            self._parent = subprocess.Popen(
                words, env=env, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0
            )
        child = ["ps", "-o", "pid=", "--ppid", str(self._parent.pid)]
        self.pid = int(
            self.until(lambda: subprocess.run(child, capture_output=True).stdout, script)
        )

    def until(self, probe: Callable[[], T | None], what: str) -> T:
        def while_alive() -> T | None:
            assert self._parent.poll() is None, self._log.read_text()
            return probe()

        return until(while_alive, what)

    def ip(self, *commands: str) -> None:
        run("nsenter", f"--target={self.pid}", "--net", "ip", "-b", "-", stdin="\n".join(commands))

    def kill(self) -> None:
        """The kernel kills all processes of a namespace with its first one."""
        if self._parent.poll() is None:
            os.kill(self.pid, signal.SIGKILL)
        self._parent.wait()


class Node:
    def __init__(self, cluster: Cluster, number: int) -> None:
        self._cluster, self._number = cluster, number
        self.name, self.address = f"node{number}", f"10.200.0.{10 + number}"
        self.disk = cluster.folder / self.name
        self.machine: Machine | None = None
        self._cgroups: list[Path] = []

    def _install(self) -> None:
        etc, pki = self.disk / "etc", self._cluster.folder / "pki"
        (etc / "cni/net.d").mkdir(parents=True)
        for file in (HERE / "etc/containerd.toml", HERE / "etc/kubelet.yaml", pki / "ca.crt"):
            shutil.copy(file, etc)
        shutil.copy("/etc/os-release", etc)
        os.link(self._cluster.folder / "images.tar", self.disk / "images.tar")
        network = (HERE / "etc/cni.json").read_text().replace("@N@", str(self._number))
        files = {
            "kubelet.conf": _kubeconfig(pki, self.name, "system:nodes", f"system:node:{self.name}"),
            "cni/net.d/10-pods.conflist": network,
            "passwd": "root:x:0:0::/:/bin/sh",
            "group": "root:x:0:",
            "hosts": f"127.0.0.1 localhost\n{self.address} {self.name}",
            "resolv.conf": f"nameserver {DNS_IP}",
            "machine-id": uuid.uuid4().hex,
        }
        for name, text in files.items():
            (etc / name).write_text(f"{text}\n")

    def start(self) -> None:
        """Boots the node, with the disk that it had if there is one. Does not wait for it."""
        if not self.disk.exists():
            self._install()
        self._cgroups = cgroups.create(f"{self._cluster.folder.name}-{self.name}")
        self.machine = Machine(
            self._cluster.folder / f"log/{self.name}.log",
            "boot.sh",
            ROOT=str(self.disk),
            ADDRESS=self.address,
            CGROUPS="\n".join(map(str, self._cgroups)),
            SHARED="\n".join(map(str, images.shared_folders())),
        )
        # The same MAC address after a reboot, because the others have cached it.
        peer = f"name eth0 address 02:00:00:00:01:{self._number:02x} netns {self.machine.pid}"
        self._cluster.hub.ip(
            f"link add {self.name} master br0 up type veth peer {peer}",
            f"route replace 10.244.{self._number}.0/24 via {self.address}",
        )
        self.machine.ip(
            "link set lo up",
            "link set eth0 up",
            f"address add {self.address}/24 dev eth0",
            f"route add default via {HUB_IP}",
        )

    def is_ready(self) -> bool:
        found = self._cluster.get(f"/api/v1/nodes/{self.name}").get("status", {})
        conditions = {each["type"]: each["status"] for each in found.get("conditions", [])}
        return conditions.get("Ready") == "True" and self.path("/run/booted").exists()

    def power_off(self) -> None:
        """Processes and RAM are lost. The disk stays."""
        if self.machine is not None:
            try:  # First the link, so that no peer sees its connections close.
                self._cluster.hub.ip(f"link delete {self.name}")
            finally:
                self.machine.kill()
                self.machine = None
        until(lambda: cgroups.remove(self._cgroups), f"the cgroups of {self.name} to be empty")

    def lose(self) -> None:
        """The disk is lost too, and the Node and its pods are deleted, as a cloud does it."""
        self.power_off()
        shutil.rmtree(self.disk)
        self._cluster.kubectl("delete", "node", self.name)
        its = f"--field-selector=spec.nodeName={self.name}"
        self._cluster.kubectl("delete", "pod", "--all-namespaces", its, "--force")

    def path(self, path: str) -> Path:
        """A file of the running node."""
        assert self.machine is not None, f"{self.name} is off"
        return Path(f"/proc/{self.machine.pid}/root{path}")

    def run(self, *words: str) -> str:
        assert self.machine is not None, f"{self.name} is off"
        env = {"PATH": f"/opt/kube/bin:{SYSTEM_PATH}", "CONTAINERD_NAMESPACE": "k8s.io"}
        spaces = ("--net", "--mount", "--uts", "--ipc", "--pid")
        return run("nsenter", f"--target={self.machine.pid}", *spaces, *words, env=env)


def _certificate(pki: Path, name: str, subject: str, *options: str) -> None:
    words = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
    words += ["-nodes", "-subj", subject, "-keyout", f"{name}.key", "-out", f"{name}.crt"]
    if name != "ca":
        words += ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    run(*words, *options, cwd=pki)


def _kubeconfig(pki: Path, name: str, group: str, user: str) -> str:
    _certificate(pki, name, f"/O={group}/CN={user}")
    files = ("ca.crt", f"{name}.crt", f"{name}.key")
    ca, certificate, key = (base64.b64encode((pki / file).read_bytes()).decode() for file in files)
    parts = {
        "context": {"cluster": "lab", "user": "lab"},
        "cluster": {"server": f"https://{HUB_IP}", "certificate-authority-data": ca},
        "user": {"client-certificate-data": certificate, "client-key-data": key},
    }
    lists = {f"{kind}s": [{"name": "lab", kind: part}] for kind, part in parts.items()}
    return json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "lab", **lists})


class Cluster:
    def __init__(self, folder: Path, nodes: int) -> None:
        self.folder = folder
        for name in ("bin", "pki", "log", "etcd", "s3/models"):
            (folder / name).mkdir(parents=True)
        pki = folder / "pki"
        _certificate(pki, "ca", "/CN=lab")
        names = f"subjectAltName=IP:{HUB_IP},IP:{API_IP},DNS:kubernetes.default.svc"
        _certificate(pki, "apiserver", "/CN=apiserver", "-addext", names)
        run("openssl", "genrsa", "-out", pki / "tokens.key", "2048")
        (pki / "admin.conf").write_text(_kubeconfig(pki, "admin", "system:masters", "admin"))
        addresses = {"HUB_IP": HUB_IP, "API_IP": API_IP, "DNS_IP": DNS_IP}
        self.hub = Machine(folder / "log/hub.log", "hub.sh", HOME=str(folder), **addresses)
        #: The prefix of a command that runs in the cluster's network.
        self.inside = ["nsenter", f"--target={self.hub.pid}", "--net", "env", "-i"]
        self.inside += [f"HOME={folder}", f"KUBECONFIG={pki}/admin.conf"]
        for tool in (TOOLS / "bin/kubectl", Path(sys.executable).with_name("helm")):
            wrapper = folder / "bin" / tool.name
            wrapper.write_text(f'#!/bin/sh\nexec {" ".join(self.inside)} "{tool}" "$@"\n')
            wrapper.chmod(0o755)
        self.nodes = [Node(self, number) for number in range(1, nodes + 1)]

    def start_nodes(self, *nodes: Node) -> None:
        """Boots these nodes, or all that are off, and waits for them."""
        starting = nodes or [node for node in self.nodes if node.machine is None]
        for node in starting:
            node.start()
        for node in starting:
            assert node.machine is not None
            node.machine.until(node.is_ready, f"{node.name} to be ready")

    def kubectl(self, *words: str, stdin: str = "") -> str:
        return run(self.folder / "bin/kubectl", *words, stdin=stdin)

    def helm(self, *words: str, stdin: str = "") -> str:
        return run(self.folder / "bin/helm", *words, stdin=stdin)

    def apply(self, *items: Object) -> None:
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        self.kubectl("apply", "--server-side", "--validate=false", "--filename=-", stdin=text)

    def request(self, path: str) -> tuple[int, bytes]:
        """Asks the API server, for a hundredth of the CPU time that kubectl takes."""
        with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(str(self.folder / "api.sock"))
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def get(self, path: str) -> Object:
        """Empty if there is no such object."""
        status, body = self.request(path)
        assert status in (200, 404), body
        return json.loads(body) if status == 200 else {}

    def pods(self, namespace: str, selector: str = "") -> list[Object]:
        return self.get(f"/api/v1/namespaces/{namespace}/pods?labelSelector={selector}")["items"]

    def node_of(self, pod: Object) -> Node:
        return next(node for node in self.nodes if node.name == pod["spec"]["nodeName"])

    def log(self, pod: Object, container: str = "*") -> str:
        """The output of a pod's containers, including that before their last restart."""
        pattern = f"node*/var/log/pods/*_{pod['metadata']['uid']}/{container}/*.log"
        lines = []
        for file in sorted(self.folder.glob(pattern)):
            with contextlib.suppress(FileNotFoundError):
                lines += file.read_text(errors="replace").split("\n")[:-1]
        return "".join(f"{line.split(' ', 3)[-1]}\n" for line in lines)

    def pid(self, pod: Object) -> str:
        """The first process of the pod's container, as its node numbers it."""
        name = pod["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
        task = f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{name}"
        return self.node_of(pod).path(f"{task}/init.pid").read_text()

    def kill(self, *pods: Object) -> None:
        """Kills the containers. A pod's restart policy decides what follows."""
        targets = [(self.node_of(pod), self.pid(pod)) for pod in pods]
        for name in ("-STOP", "-KILL"):  # So that none exits because another has.
            for node, pid in targets:
                node.run("kill", name, pid)

    def report(self) -> str:
        """What to read after a failure."""
        parts = [self.kubectl("get", "pods", "--all-namespaces", "--output=wide")]
        parts += [self.kubectl("events", "--all-namespaces", "--types=Warning")[-3000:]]
        for pod in self.get("/api/v1/pods")["items"]:
            tail = (self.log(pod, "agent") or self.log(pod))[-3000:]
            parts += [f"--- {pod['metadata']['name']}\n{tail}"]
        return "\n".join(parts)


@contextlib.contextmanager
def cluster(nodes: int = 3) -> Iterator[Cluster]:
    check()
    for needed in (TOOLS / "bin/containerd", images.AGENT):
        if not needed.exists():
            raise LabUnavailableError(f"{needed} not found: run `make kube-tools compile`")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tierkeep-kube-")))
        made = Cluster(folder, nodes)
        stack.callback(made.hub.kill)
        for node in made.nodes:
            stack.callback(node.power_off)
        try:
            images.build(folder / "images.tar")
            made.hub.until((folder / "ready").exists, "the control plane")
            made.start_nodes()
        except AssertionError as error:
            for log in (*folder.glob("log/*.log"), *folder.glob("node1/var/log/*.log")):
                error.add_note(f"--- {log.name}\n{log.read_text()[-1500:]}")
            raise
        yield made
