"""Users who save with the credentials of installed agents reach only their own runs."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path

import boto3
import ports
import pytest
import servers
from agents import COMMAND
from polling import until

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(
        os.geteuid() != 0 and os.environ.get("TIERKEEP_LAB") != "require",
        reason="NOT TESTED: owners of runs in a bucket; it takes root to be several users",
    ),
]

#: Every Linux system knows these users, and gives each a login group with the same number.
ALICE, BOB, STRANGER = 1, 2, 3
TEAM = 5000
REFUSED = "belongs to another user"

TRAIN = """
import os, sys, numpy, tierkeep
state = {"x": numpy.zeros(2)}
rare = {"object_every": 100} if sys.argv[3] == "peer crash" else {}
with tierkeep.Checkpointer(sys.argv[1], disk=sys.argv[2] or None, **rare) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    save = ckpt.save(step + 1, state)
    for tier in sys.argv[3].split():
        if tier == "crash":
            print(step, flush=True)
            os._exit(0)
        assert save.wait(tier, 30), tier
print(step)
"""


def _as(uid: int, gid: int, groups: tuple[int, ...] = ()) -> list[str]:
    members = ",".join(map(str, (gid, *groups)))
    return ["setpriv", f"--reuid={uid}", f"--regid={gid}", f"--groups={members}"]


class Cluster:
    """Agents that run as root and have the credentials of one bucket."""

    def __init__(self, place: Path, ram: Path, options: dict[str, str]) -> None:
        self.place, self.ram = place, ram
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self.gossip: list[str] = []
        self.credentials = {name.upper(): value for name, value in options.items()}
        self.credentials |= {"AWS_ALLOW_HTTP": "true", "AWS_EC2_METADATA_DISABLED": "true"}
        keys = {name: value for name, value in options.items() if "key" in name}
        self.s3 = boto3.client("s3", "us-east-1", endpoint_url=options["aws_endpoint"], **keys)

    def start(self, node: str, gossips: bool = False) -> None:
        socket = self.place / node / "agent.sock"
        socket.parent.mkdir(exist_ok=True)
        socket.parent.chmod(0o755)
        words = [COMMAND, "agent", "--socket", socket, "--ram-bytes-max", "64MiB"]
        words += ["--ram-dir", f"{self.ram}/{node}-{{uid}}", "--state-dir", socket.parent]
        words += ["--buckets", f"s3://{servers.BUCKET}/team"]
        if gossips:
            key = self.place / "key"
            key.touch(0o600)
            key.write_text("k" * 44)
            self.gossip.append(f"127.0.0.1:{ports.reserve()}")
            words += ["--node", node, "--insecure", "--gossip", self.gossip[-1]]
            words += ["--seeds", self.gossip[0], "--cluster-key", key]
        self.agents[node] = subprocess.Popen(words, env=os.environ | self.credentials, umask=0o022)
        status = [COMMAND, "status", "--json", "--agent", socket]

        def answers() -> bool:
            assert self.agents[node].poll() is None, "the agent has exited"
            return subprocess.run(status, capture_output=True).returncode == 0

        until(answers, "the agent's answer")

    def train(
        self,
        uid: int,
        run: str,
        node: str | None = "a",
        *,
        disk: Path | str = "",
        umask: int = 0o022,
        gid: int | None = None,
        groups: tuple[int, ...] = (),
        then: str = "object",
    ) -> str:
        """Saves one more step. Returns the step that the job resumed, or its error.

        `then` lists the tiers that the job waits for, and may end with "crash".
        """
        env = os.environ | self.credentials | {"HOME": "/", "TIERKEEP_AGENT": "off"}
        env["TIERKEEP_RAM_DIR"] = f"{self.ram}/own-{uid}"
        if node:
            env |= {
                "TIERKEEP_AGENT": f"{self.place}/{node}/agent.sock",
                "AWS_SECRET_ACCESS_KEY": "none",
            }
        words = [*_as(uid, gid or uid, groups), sys.executable, "-c", TRAIN]
        words += [f"s3://{servers.BUCKET}/team/{run}", str(disk), then]
        done = subprocess.run(words, env=env, cwd="/", capture_output=True, text=True, umask=umask)
        return done.stderr if done.returncode else done.stdout.strip()

    def names(self, run: str) -> list[str]:
        found = self.s3.list_objects_v2(Bucket=servers.BUCKET, Prefix=f"team/{run}/")
        return [entry["Key"] for entry in found.get("Contents", [])]

    def read(self, key: str) -> bytes:
        return bytes(self.s3.get_object(Bucket=servers.BUCKET, Key=key)["Body"].read())

    def owner(self, run: str) -> object:
        return json.loads(self.read(f"team/{run}/_owner"))

    def forget_users(self, run: str) -> None:
        """Leaves the run as release 0.3.0 has stored it."""
        self.s3.delete_object(Bucket=servers.BUCKET, Key=f"team/{run}/_owner")
        for key in self.names(run):
            if re.search(r"/attempts/\d+\.(json|copy)$", key):
                record, count = re.subn(rb'"uid":\d+,', b"", self.read(key))
                assert count == 1, record
                zeroed = record[:13] + b"0" * 8 + record[21:]
                record = record[:13] + b"%08x" % zlib.crc32(zeroed) + record[21:]
                self.s3.put_object(Bucket=servers.BUCKET, Key=key, Body=record)


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    probe = [sys.executable, "-c", "import numpy, tierkeep"]
    if subprocess.run([*_as(ALICE, ALICE), *probe], cwd="/").returncode:
        pytest.skip(f"NOT TESTED: owners of runs; other users cannot run {sys.executable}")
    with servers.s3(tmp_path_factory.mktemp("s3")) as options:
        yield options


@pytest.fixture
def cluster(bucket: dict[str, str]) -> Iterator[Cluster]:
    # Other users cannot enter a test's own directory.
    place, ram = (Path(tempfile.mkdtemp(dir=parent)) for parent in ("/tmp", "/dev/shm"))
    place.chmod(0o1777)
    ram.chmod(0o1777)
    cluster = Cluster(place, ram, bucket)
    try:
        yield cluster
    finally:
        for agent in cluster.agents.values():
            agent.send_signal(signal.SIGKILL)
            agent.wait()
        shutil.rmtree(place)
        shutil.rmtree(ram)


def test_user_cannot_resume_the_bucket_run_of_another_user(cluster: Cluster) -> None:
    cluster.start("a")
    cluster.start("b")
    assert cluster.train(ALICE, "own") == "0"
    before = cluster.names("own")
    assert REFUSED in cluster.train(BOB, "own")
    assert REFUSED in cluster.train(BOB, "own", "b", disk=cluster.place / "bob")
    assert "is inside the run" in cluster.train(BOB, "own/attempts/00000009.json")
    assert set(cluster.names("own")) <= set(before)
    assert cluster.train(ALICE, "own", "b") == "1"
    # A job with its own credentials needs no permission.
    assert cluster.train(BOB, "own", None) == "2"
    assert REFUSED in cluster.train(BOB, "own")


def test_run_of_a_job_without_an_agent_belongs_to_its_user(cluster: Cluster) -> None:
    cluster.start("a")
    assert cluster.train(ALICE, "direct", None) == "0"
    assert REFUSED in cluster.train(BOB, "direct")
    assert cluster.train(ALICE, "direct") == "1"
    # The way in which an administrator hands a run over.
    cluster.s3.put_object(Bucket=servers.BUCKET, Key="team/direct/_owner", Body='{"users":[2]}\n')
    assert cluster.train(BOB, "direct") == "2"


def test_owner_shares_a_bucket_run_with_a_chosen_group(cluster: Cluster) -> None:
    cluster.start("a")
    cluster.start("b")
    assert cluster.train(ALICE, "shared", umask=0o002) == "0"
    assert REFUSED in cluster.train(BOB, "shared", "b", groups=(ALICE,)), "her login group"
    assert cluster.train(ALICE, "shared", umask=0o002, gid=TEAM) == "1"
    assert REFUSED in cluster.train(BOB, "shared", "b")
    assert cluster.train(BOB, "shared", "b", groups=(TEAM,)) == "2"
    assert cluster.owner("shared") == {"users": [ALICE], "group": TEAM}
    assert cluster.train(ALICE, "shared", gid=TEAM) == "3"
    assert REFUSED in cluster.train(BOB, "shared", "b", groups=(TEAM,))


def test_team_shares_a_run_in_a_setgid_folder_and_its_bucket(cluster: Cluster) -> None:
    cluster.start("a")
    folder = cluster.place / "team"
    folder.mkdir()
    os.chown(folder, 0, TEAM)
    folder.chmod(0o2770)
    for step, uid in enumerate((ALICE, BOB, ALICE)):
        assert cluster.train(uid, "folder", disk=folder, umask=0o002, groups=(TEAM,)) == str(step)


def test_teammate_continues_a_crashed_run_on_the_same_nodes(cluster: Cluster) -> None:
    for node in "ab":
        cluster.start(node, gossips=True)
    for step, (uid, node) in enumerate([(ALICE, "a"), (BOB, "a"), (ALICE, "a"), (BOB, "b")]):
        then = "peer crash" if step < 2 else "peer object crash"
        assert cluster.train(uid, "crash", node, umask=0o002, gid=TEAM, then=then) == str(step)
        assert REFUSED in cluster.train(STRANGER, "crash", node)


@pytest.mark.parametrize("umask", [0o077, pytest.param(0o022, marks=pytest.mark.long)])
@pytest.mark.parametrize("node", ["a", "b", None])
def test_urls_of_two_users_with_the_same_name_share_a_disk(
    cluster: Cluster, node: str | None, umask: int
) -> None:
    if node:
        cluster.start(node, gossips=node == "b")
    for step in "01":
        for uid in (ALICE, BOB):
            run = f"{uid}-{node}-{umask}/gpt"
            assert cluster.train(uid, run, node, disk=cluster.place, umask=umask) == step
    assert (cluster.place / "gpt").stat().st_uid == ALICE
    assert [folder.stat().st_uid for folder in cluster.place.glob("gpt-*")] == [BOB]


@pytest.mark.parametrize("evidence", ["agent", "other_agent", "folder", "none"])
def test_run_of_an_earlier_release_goes_to_the_user_that_evidence_shows(
    cluster: Cluster, evidence: str
) -> None:
    run = f"old-{evidence}"
    disk = cluster.place / "alice" if evidence == "folder" else ""
    cluster.start("a", gossips=evidence == "other_agent")
    node = {"agent": "a", "other_agent": "b"}.get(evidence)
    if node == "b":
        cluster.start("b", gossips=True)
    assert cluster.train(ALICE, run, node, disk=disk, umask=0o077) == "0"
    cluster.forget_users(run)
    if evidence != "none":
        assert REFUSED in cluster.train(BOB, run)
    assert cluster.train(ALICE, run, disk=disk) == "1"
    assert cluster.owner(run) == {"users": [ALICE]}
