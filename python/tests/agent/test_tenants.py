"""Trainers that show a token, as on Kubernetes: any uid, an agent without any rights.

The agent runs as a user that owns its three directories and nothing else, without capabilities;
trainers run as users that can enter none of them.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import old_kernel
import pytest
from agents import COMMAND, Agent
from api_server import ApiServer
from polling import until
from tokens import Cluster

AGENT = 9177

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(
        os.geteuid() != 0 and os.environ.get("TIERKEEP_LAB") != "require",
        reason="NOT TESTED: tenants of an agent; it takes root to be several users",
    ),
]

TRAIN = """
import os, sys
import numpy, tierkeep
ckpt = tierkeep.Checkpointer(sys.argv[1])
state = {"x": numpy.zeros(100_000)}
found = ckpt.restore(state)
step = found.step if found else 0
print(step, int(state["x"][0]), flush=True)
for step in range(step + 1, step + 1 + int(sys.argv[2])):
    state["x"][:] = step
    ckpt.save(step, state).wait("ram", 60)
if sys.argv[3:] and os.fork() == 0:
    os.close(1), os.close(2), __import__("time").sleep(60)
os._exit(0)  # As if it were killed: what is in RAM is the agent's.
"""

#: An attached trainer. It prints the files that came back, and writes its model after closing.
ATTACHED = """
import pathlib, sys
import numpy, tierkeep
from tierkeep._job import launcher
from tierkeep._job import results
out, state = pathlib.Path("out").resolve(), {"x": numpy.zeros(4)}
with launcher.training(), tierkeep.Checkpointer(sys.argv[1], disk=sys.argv[2] or None) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    results.begin(ckpt, step, out, results.Output([]))
    ckpt.save(step + 1, state)
print([file.read_text() for file in out.glob("*")], flush=True)
sys.stdin.read()
out.mkdir(exist_ok=True)
(out / "final").write_text("weights")
results.end(step + 1, results.Output([]))
"""

#: Moves a trainer into a user namespace that has no user but its own.
OWN_USERS = """
import ctypes, os
uid = os.getuid()
assert ctypes.CDLL(None).unshare(0x10000000) == 0
with open("/proc/self/uid_map", "w") as map:
    map.write(f"{uid} {uid} 1")
"""


def _as(uid: int) -> list[str]:
    # What a container of the "restricted" standard has: a user, and nothing more.
    return [
        "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups",
        "--inh-caps=-all", "--bounding-set=-all", "--no-new-privs",
    ]  # fmt: skip


class Node:
    """An agent of tenants, and trainers beside it."""

    def __init__(self, place: Path, ram: Path) -> None:
        self.place, self.cluster = place, Cluster(place / "cluster")
        self.disk, self.ram, self._tokens = place / "disk", ram, place / "tokens"
        for path in (self.disk, self.ram):
            path.mkdir()
            os.chown(path, AGENT, AGENT)
        self.disk.chmod(0o700)
        self._tokens.mkdir()
        settings = ["--identity", "kubernetes", "--disk-dir", str(self.disk)]
        settings += ["--buckets", f"file://{self.disk}/.bucket/{{namespace}}/"]
        settings += ["--token-keys", str(self.cluster.keys)]
        self.agent = Agent(ram, *settings, before=_as(AGENT))

    def train(
        self,
        token: str,
        uid: int,
        steps: int = 1,
        destination: str = "/runs/gpt",
        fork: bool = False,
        first: str = "",
    ) -> subprocess.CompletedProcess[str]:
        file = self._tokens / f"{time.monotonic_ns()}"
        file.write_text(token)
        file.chmod(0o644)
        env = os.environ | {"TIERKEEP_AGENT": str(self.agent.socket), "HOME": "/"}
        env |= {"TIERKEEP_TOKEN_FILE": str(file)} if token else {}
        command = [*_as(uid), sys.executable, "-c", first + TRAIN, destination, str(steps)]
        command += ["fork"] * fork
        return subprocess.run(command, env=env, capture_output=True, text=True, cwd="/")

    def attach(self, namespace: str, run: str, *script: str) -> subprocess.Popen[str]:
        """`tierkeep run` in a new pod. Without capabilities, root cannot enter the agent's disk."""
        pod = self.place / f"pod-{time.monotonic_ns()}"
        pod.mkdir()
        (pod / "token").write_text(self.cluster.token(namespace, "trainer"))
        env = os.environ | {"TIERKEEP_AGENT": str(self.agent.socket), "HOME": "/"}
        env["TIERKEEP_TOKEN_FILE"] = str(pod / "token")
        command = [*_as(0), COMMAND, "run", run, "--", sys.executable, "-c", ATTACHED, *script]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, env=env, text=True, cwd=pod, **pipes)


@pytest.fixture(scope="module")
def anybody() -> None:
    """Other users can run this interpreter: it may lie where they have no way to."""
    command = [*_as(2001), sys.executable, "-c", "import numpy, tierkeep"]
    tried = subprocess.run(command, capture_output=True, text=True, cwd="/")
    if tried.returncode != 0:
        pytest.skip(f"NOT TESTED: tenants of an agent; other users cannot run {sys.executable}")


@pytest.fixture
def node(anybody: None) -> Iterator[Node]:
    # A test's own directory is root's alone: other users have to get through it.
    place = Path(f"/tmp/tierkeep-tenants-{os.getpid()}-{time.monotonic_ns()}")
    place.mkdir()
    node = Node(place, Path("/dev/shm") / place.name)
    try:
        yield node
    finally:
        node.agent.stop(signal.SIGKILL)
        # Whoever was started by another program outlives that one for a moment.
        remove = ["rm", "-rf", str(place), str(node.ram), str(node.agent.log)]
        until(
            lambda: subprocess.run(remove, stderr=subprocess.DEVNULL).returncode == 0,
            f"the last write to {place} and {node.ram}",
        )


def test_tenant_is_identified_by_namespace_regardless_of_uid(node: Node) -> None:
    team_a, team_b = (node.cluster.token(ns, "trainer") for ns in ("team-a", "team-b"))
    first = node.train(team_a, 2001, steps=3)
    assert first.stdout == "0 0\n", first.stderr
    # The same namespace under a new uid, as after a pod was made again.
    assert node.train(team_a, 2002).stdout == "3 3\n"
    # The same uid in another namespace, by the same name.
    assert node.train(team_b, 2001).stdout == "0 0\n"
    # Nor by the name that it really has, nor by climbing there.
    real = f"{node.disk}/team-a/trainer/runs/gpt"
    assert node.train(team_b, 2001, destination=real).stdout == "0 0\n"
    assert node.train(team_a, 2003).stdout == "4 4\n"
    entries = sorted(str(p.relative_to(node.disk)) for p in node.disk.glob("[!.]*/*"))
    assert entries == ["team-a/trainer", "team-b/trainer"]


@pytest.mark.parametrize(
    "tiers", ["disk", *(pytest.param(it, marks=pytest.mark.long) for it in ("bucket", "both"))]
)
def test_results_of_an_attached_trainer_go_through_the_agent(node: Node, tiers: str) -> None:
    disk = f"{node.place}/runs"
    run = f"{disk}/gpt" if tiers == "disk" else f"file://{node.disk}/.bucket/team-a/gpt"
    for expected in ([], ["weights"]):
        with node.attach("team-a", run, run, disk if tiers == "both" else "") as job:
            restored = job.stdout.readline()
            if not expected:
                node.agent.stop(signal.SIGKILL)
                node.agent.start()
            log = job.communicate()[1]
        assert (job.returncode, restored) == (0, f"{expected}\n"), log
    (files,) = node.disk.rglob("_files")
    home = f"team-a/trainer{run}" if tiers == "disk" else ".bucket/team-a/gpt"
    assert files.parent == node.disk / home


def test_results_do_not_go_to_the_bucket_of_another_tenant(node: Node) -> None:
    foreign = f"file://{node.disk}/.bucket/team-a/gpt"
    with node.attach("team-b", foreign, f"{node.place}/gpt", "") as job:
        log = job.communicate()[1]
    assert job.returncode == 1 and "may not write checkpoints of team-b" in log, log
    assert not list(node.disk.rglob("_files"))


def test_urls_of_a_tenant_with_the_same_disk_are_separate_runs(node: Node) -> None:
    token = node.cluster.token("team-a", "trainer")
    with_disk = (
        "import functools, tierkeep\n"
        "tierkeep.Checkpointer = functools.partial(tierkeep.Checkpointer, disk='/runs')"
    )
    for name, steps, resumed in (("a", 3, 0), ("b", 1, 0), ("a", 1, 3), ("b", 1, 1)):
        url = f"file://{node.disk}/.bucket/team-a/{name}/gpt"
        job = node.train(token, 2001, steps, url, first=with_disk)
        assert job.stdout == f"{resumed} {resumed}\n", job.stderr


@pytest.mark.long
def test_signing_keys_come_from_the_api_server_and_are_cached_for_outages(node: Node) -> None:
    server = ApiServer(node.place / "api", "gpu-1", node.cluster)
    asks = ["--kubernetes-api", server.url, "--kubernetes-dir", str(server.dir)]
    node.agent.stop(signal.SIGTERM)
    node.agent.settings = (*node.agent.settings[:-2], *asks)
    node.agent.start()
    token = node.cluster.token("team-a", "trainer")
    first = node.train(token, 2001)
    assert first.stdout == "0 0\n", first.stderr
    assert server.asked == {"GET /openid/v1/jwks": 1} and server.strangers == 0
    server.stop()
    node.agent.stop(signal.SIGKILL)
    node.agent.start()
    assert node.train(token, 2001).stdout == "1 1\n"
    assert "could not save" not in node.agent.log.read_text()


@pytest.mark.sample(1)
@pytest.mark.parametrize("kernel", ["this", "before 6.5"])
def test_dead_trainer_in_another_pid_namespace_can_restart_in_place(
    node: Node, kernel: str
) -> None:
    """As in a pod of its own: the agent knows no process of others, not even by a number."""
    node.agent.stop(signal.SIGTERM)
    older = [sys.executable, old_kernel.__file__] if kernel == "before 6.5" else []
    node.agent.before = ["unshare", "--pid", "--fork", "--kill-child", *older, *_as(AGENT)]
    node.agent.start()
    token = node.cluster.token("team-a", "trainer")
    # A fork of it, as of a data loader, has the socket open for a minute more.
    first = node.train(token, 2001, fork=True)
    assert first.stdout == "0 0\n", first.stderr
    status = [COMMAND, "status", "--json", "--agent", str(node.agent.socket)]
    output = until(lambda: subprocess.run(status, capture_output=True).stdout, "a status")
    shown = json.loads(output)["ranks"]
    assert [rank["pid"] for rank in shown] == [None], shown
    assert node.train(token, 2001).stdout == "1 1\n"


def test_pod_with_a_user_namespace_trusts_the_agent(node: Node) -> None:
    """`hostUsers: false`: there the kernel does not say which user the agent runs as."""
    token = node.cluster.token("team-a", "trainer")
    first = node.train(token, 2001, first=OWN_USERS)
    assert first.stdout == "0 0\n", first.stderr
    assert node.train(token, 2001, first=OWN_USERS).stdout == "1 1\n"


def test_client_without_a_valid_token_is_rejected(node: Node) -> None:
    cluster = node.cluster
    past = cluster.token("team-a", "trainer", exp=int(time.time()) - 600)
    vault = cluster.token("team-a", "trainer", aud=["vault"])
    head, body, _ = cluster.token("team-a", "trainer").split(".")
    signed = cluster.token("team-b", "trainer").split(".")[2]
    for token, output in [
        ("", "mount the volume with the service account's token"),
        ("nonsense", "valid service account token"),
        (past, "the token has expired"),
        (vault, 'audience is "tierkeep"'),
        (f"{head}.{body}.{signed}", "signature does not match"),
    ]:
        refused = node.train(token, 2001)
        assert refused.returncode != 0 and output in refused.stderr, refused.stderr
        # No token is in the log, whatever it was worth.
        assert not token or token not in node.agent.log.read_text()
    # The agent's own user is nobody here without one.
    refused = node.train("", AGENT)
    assert "TIERKEEP_TOKEN_FILE" in refused.stderr, refused.stderr
    assert list(node.disk.glob("team*")) == []


def test_upgrade_of_a_multi_tenant_agent_loses_nothing(node: Node) -> None:
    token = node.cluster.token("team-a", "trainer")
    assert node.train(token, 2001, steps=2).stdout == "0 0\n"
    for how in (signal.SIGTERM, signal.SIGKILL):
        node.agent.stop(how)
        node.agent.start()
    status = [COMMAND, "status", "--agent", str(node.agent.socket)]

    def shown() -> str:
        """Empty until the agent answers."""
        return subprocess.run(status, capture_output=True, text=True).stdout

    # What a dead trainer has left is owned again once the living had time to come back.
    until(lambda: "team-a/trainer/runs/gpt" in shown(), lambda: f"the run in {shown()}")
    assert node.train(token, 2002).stdout == "2 2\n"
    # Trainers can ask the agent for their own checkpoints, and for nothing that is for its user.
    refused = subprocess.run([*_as(2002), *status], capture_output=True, text=True)
    assert refused.returncode != 0 and "ermission denied" in refused.stderr, refused.stderr


def test_pod_on_a_node_without_an_agent_gets_setup_advice(ram: Path, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("a token")
    env = os.environ | {"TIERKEEP_TOKEN_FILE": str(token)}
    env.pop("TIERKEEP_AGENT", None)
    script = (
        "import sys, tierkeep; waits = {'attempt_wait_s': 0.1, 'lock_wait_s': 0}\n"
        "tierkeep.Checkpointer(sys.argv[1], timeouts_s=waits).restore({'step': 0})"
    )
    trainer = [sys.executable, "-c", script, str(tmp_path / "run")]
    log = subprocess.run(trainer, env=env, capture_output=True, text=True).stderr
    doctor = subprocess.run([COMMAND, "doctor"], env=env, capture_output=True, text=True).stdout
    for output in (log, doctor):
        assert "kubectl get daemonsets,pods" in output and "`extraTolerations`" in output, output
    del env["TIERKEEP_TOKEN_FILE"]
    assert subprocess.run(trainer, env=env, capture_output=True, check=True).stderr == b""
