"""Real jobs on several nodes, with what happens to nodes. Each node is a namespace (`lab`).

`TIERKEEP_NODE_KILLS` says how often nodes are killed: a few times for each push, 200 before a
release.
"""

from __future__ import annotations

import json
import os
import random
import statistics
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import seeds
import servers
from lab import COMMAND, HUB, Lab, Node, lab, run
from lab_jobs import ENDLESS, BucketJob, Job, Truth, copies, needs_lab
from polling import until

import tierkeep

pytestmark = [pytest.mark.heartbeats, pytest.mark.system]

KILLS = int(os.environ.get("TIERKEEP_NODE_KILLS", "1"))
PARTITION_SECONDS = float(os.environ.get("TIERKEEP_PARTITION_SECONDS", "5"))
SEED = seeds.SEED
SMALL = 150_000  # Numbers of a rank in trials that run often: 1.2 MB.


@pytest.fixture(autouse=True)
def _here() -> None:
    needs_lab()


class Kills:
    """Strikes the nodes of a job at random moments, and checks each start after that."""

    def __init__(self, job: Job) -> None:
        print(f"TIERKEEP_TEST_SEED={SEED}")
        self.job = job
        self.rng = random.Random(SEED)
        self.truth = Truth(job.world, SMALL)
        self._struck = 0.0
        self._seconds: list[float] = []
        job.start(job.lab.nodes, ENDLESS)
        assert job.has_resumed() == 0
        job.goes_on(2)

    def strike(self, lost: list[Node], hanging: Node | None = None) -> None:
        # At any of the five steps from one write to disk to the next, and anywhere in it.
        self.job.goes_on(self.rng.randrange(5))
        self.job.listen(self.rng.uniform(0, 0.1))
        self._struck = time.monotonic()
        for node in filter(None, [*lost, hanging]):
            node.hang()  # At the same moment: to pull the cables takes a while.
        for node in lost:
            node.lose()
        self.job.kill()  # The launcher kills what is left of the job.

    def resumes(self, safe: int) -> None:
        """The job that was started has `safe` or a newer step, bit for bit, and saves again."""
        step = self.job.has_resumed(90)
        assert step >= safe, f"after {len(self._seconds)} kills:\n{self.job.logs()}"
        self.truth.holds(self.job.resumed)
        self.job.until(lambda: self.job.on_peers > step, 90, "a newer step on peers")

    def is_over(self) -> None:
        self._seconds.append(time.monotonic() - self._struck)

    def summary(self) -> str:
        median, longest = statistics.median(self._seconds), max(self._seconds)
        return (
            f"{len(self._seconds)} kills; from the kill to a new step on peers: "
            f"median {median:.1f} s, longest {longest:.1f} s"
        )


def replace(nodes: list[Node]) -> None:
    for node in nodes:
        node.replace()
        node.start_agent()


def replicas_of(nodes: list[Node], step: int, world: int) -> list[int]:
    """How many other nodes hold each rank's shard. Its own slot may be freed once a job ends."""
    held = [copies([node], step, world) for node in nodes]
    return [sum(one[rank] for one in held) - held[rank % len(nodes)][rank] for rank in range(world)]


def kill_and_resume(made: Lab, world: int, replicas: int, victims: int, trials: int) -> None:
    """Kills `victims` nodes at once, wipes them, and resumes; again and again."""
    with Job(made, world, replicas, numbers=SMALL) as job:
        kills = Kills(job)
        for _ in range(trials):
            lost = kills.rng.sample(made.nodes, victims)
            kills.strike(lost)
            safe = job.on_peers
            replace(lost)
            job.start(made.nodes, ENDLESS)
            kills.resumes(safe)
            kills.is_over()
        print(f"{victims} of {len(made.nodes)} nodes killed: {kills.summary()}")
        # The replacements have their copies, too.
        job.kill()
        job.start(made.nodes, ENDLESS, more_steps=3, disk_every=1_000_000)
        job.has_resumed()
        job.has_ended()
        kills.truth.holds(job.ended)
        step = job.ended[0]["step"]
        until(  # An agent may be replacing a replica.
            lambda: min(replicas_of(made.nodes, step, world)) >= replicas,
            lambda: f"the replicas of step {step}: {replicas_of(made.nodes, step, world)}",
            within=20,
            pause=0.5,
        )


@pytest.fixture(scope="module")
def four() -> Iterator[Lab]:
    with lab(4) as made:
        yield made


def test_job_resumes_after_any_node_is_killed_and_wiped(four: Lab) -> None:
    kill_and_resume(four, world=8, replicas=1, victims=1, trials=KILLS)


def test_job_with_two_replicas_resumes_after_any_two_nodes_are_wiped() -> None:
    with lab(4) as made:
        kill_and_resume(made, world=8, replicas=2, victims=2, trials=KILLS)


def test_job_with_parity_resumes_after_any_node_is_killed() -> None:
    with lab(4) as made, Job(made, 8, numbers=SMALL, redundancy="xor:4") as job:
        kills = Kills(job)
        for _ in range(KILLS):
            lost = kills.rng.sample(made.nodes, 1)
            kills.strike(lost)
            safe = job.on_peers
            left = [node for node in made.nodes if node not in lost]
            assert min(copies(left, safe, job.world)) == 0, "the lost node had whole copies"
            replace(lost)
            job.start(made.nodes, ENDLESS)
            kills.resumes(safe)
            kills.is_over()
        print(f"1 of 4 nodes with parity killed: {kills.summary()}")


def test_job_resumes_after_two_nodes_are_killed_while_a_third_hangs() -> None:
    """One node more is silent than two copies allow for. If the others have every shard, the job
    goes on without the one that hangs. If not, it takes nothing older, and goes on when that wakes.
    """
    with lab(6) as made, Job(made, 6, replicas=2, numbers=SMALL) as job:
        kills, needed = Kills(job), 0
        for trial in range(KILLS):
            hanging, *lost = kills.rng.sample(made.nodes, 3)
            kills.strike(lost, hanging)
            safe = job.on_peers
            left = [node for node in made.nodes if node not in (hanging, *lost)]
            # The agents may be some steps ahead of what the ranks have said.
            suffice = any(all(copies(left, step, job.world)) for step in range(safe, safe + 8))
            # Every other time, new hosts are there before the job starts.
            early, late = (lost, []) if trial % 2 else ([], lost)
            replace(early)
            job.start([node for node in made.nodes if node in left + early], ENDLESS)
            if not suffice:
                needed += 1
                job.listen(13)  # The leader waits 10 s for an answer, and then judges without it.
                hanging.wake()
            kills.resumes(safe)
            kills.is_over()
            # It wakes with what it knew of the start before, and all nodes get ranks again.
            hanging.wake()
            job.kill()
            safe = job.on_peers
            replace(late)
            made.gathered(made.nodes, 60)
            job.start(made.nodes, ENDLESS)
            kills.resumes(safe)
        print(
            f"2 of 6 nodes killed while 1 hangs: {kills.summary()}; "
            f"{needed} times it had a shard's last copy, and was woken after 13 s"
        )


@pytest.mark.long
def test_partition_during_saves_loses_no_acknowledged_step(four: Lab) -> None:
    """Half of the nodes do not hear the other half, for `TIERKEEP_PARTITION_SECONDS`."""
    truth = Truth(8, SMALL)
    with Job(four, 8, numbers=SMALL, run="parted") as job:
        job.start(four.nodes, 400)
        job.has_resumed()
        job.until(lambda: job.on_peers >= 3, 60, "steps on peers")
        for node in four.nodes[2:]:
            node.cut()
        job.listen(PARTITION_SECONDS)
        for node in four.nodes[2:]:
            node.reconnect()
        four.gathered(four.nodes)
        before = job.on_peers
        job.until(lambda: job.on_peers > before, 90, "the same job goes on")
        job.kill()
        safe = job.on_peers
        job.start(four.nodes, 400)
        assert job.has_resumed() >= safe
        truth.holds(job.resumed)


@pytest.mark.long
def test_prefetch_brings_shards_to_a_new_node_before_its_ranks_start() -> None:
    truth = Truth(6, SMALL)
    with lab(3) as made, Job(made, 6, numbers=SMALL) as job:
        job.start(made.nodes, 60)
        job.has_resumed()
        job.until(lambda: job.on_peers >= 2, 60, "steps on peers")
        new = made.nodes[1]
        new.lose()
        job.kill()
        safe = job.on_peers
        new.replace()
        new.start_agent()
        made.gathered(made.nodes)
        hint = (COMMAND, "agent", "prefetch", f"{made.here}/disk/run", "--agent", new.socket)
        # Ranks go over the nodes in turn.
        report = json.loads(new.run(*hint, "--rank", "1", "--rank", "4-4", "--json"))
        assert report["step"] >= safe and not report["silent"], report
        assert [(r["rank"], r["here"]) for r in report["ranks"]] == [(1, True), (4, True)]
        # One of them may have been on its way here as a copy: it is fetched all the same.
        assert all(rank["fetched_bytes"] > 0 for rank in report["ranks"]), report
        job.start(made.nodes, 60)
        assert job.has_resumed() == report["step"]
        truth.holds(job.resumed)
        assert ": fetched " not in new.log.read_text(), "it was fetched again"


@pytest.mark.long
def test_tensors_are_resharded_from_other_nodes_onto_fewer_or_more_ranks() -> None:
    with lab(3) as made, Job(made, 3, numbers=SMALL, cut=True, disk_every=1000) as job:
        job.start(made.nodes, 400)
        assert job.has_resumed() == 0
        for world, count in ((2, 2), (3, 3), (1, 1), (4, 3)):
            before = job.on_peers
            job.until(lambda b=before: job.on_peers >= b + 3, 60, "steps on peers")  # type: ignore[misc]
            job.kill()
            safe, job.world = job.on_peers, world
            job.start(made.nodes[:count], 400)
            assert job.has_resumed() >= safe
            assert [report["crc"] for report in job.resumed.values()] == [1] * world
        # A node is lost with its memory, and its rank with it.
        before = job.on_peers
        job.until(lambda: job.on_peers >= before + 3, 60, "steps on peers")
        made.nodes[2].lose()
        job.kill()
        safe, job.world = job.on_peers, 2
        job.start(made.nodes[:2], 400)
        assert job.has_resumed() >= safe
        assert [report["crc"] for report in job.resumed.values()] == [1, 1]
        # What was brought for the restore went again: a shard of each rank and its copy are left.
        job.until(lambda: job.on_peers >= safe + 2, 60, "steps on peers")


@pytest.mark.long
@pytest.mark.parametrize("has_disk", [True, pytest.param(False, marks=pytest.mark.long)])
def test_job_resumes_from_the_bucket_on_fewer_nodes_after_cluster_loss(
    tmp_path: Path, has_disk: bool
) -> None:
    world, truth = 6, Truth(6, SMALL)
    with Lab(4) as made:
        within = ["ip", "netns", "exec", made.hub]
        with (
            servers.s3(tmp_path / "s3", ip=HUB, within=within) as options,
            BucketJob(made, world, options, has_disk, numbers=SMALL, disk_every=1) as job,
        ):
            made.start_agents()
            job.start(made.nodes, 400)
            assert job.has_resumed() == 0
            for nodes in (made.nodes[:3], made.nodes[1:3]):
                before = job.in_bucket
                job.until(lambda b=before + 2: job.in_bucket > b, 60, "in the bucket")  # type: ignore[misc]
                for node in made.nodes:
                    node.lose()
                job.kill()
                safe = job.in_bucket
                for node in made.nodes:
                    node.replace()
                    node.log.unlink(missing_ok=True)
                for node in nodes:
                    node.start_agent()
                made.gathered(nodes)
                job.start(nodes, 400)
                assert job.has_resumed() >= safe
                truth.holds(job.resumed)
                came = [node.log.read_text().count(" from the bucket in ") for node in nodes]
                assert sum(came) == world, "each shard comes from there once"
            job.kill()
            # By the command alone, on a machine that has nothing.
            flags = [w for name, value in options.items() for w in ("--option", f"{name}={value}")]
            to = tmp_path / "laptop" / "run"
            run(*within, COMMAND, "restore", job.url, "--to", str(to), *flags)
            report = run(*within, COMMAND, "verify", str(to), "--json")
            assert json.loads(report)["good"], report
            found = tierkeep.load(to, rank=3, ram_dir=tmp_path)
            step = json.loads(run(COMMAND, "ls", str(to), "--json"))["steps"][-1]["step"]
            crc = zlib.crc32(found["momentum"].numpy(), zlib.crc32(found["weights"].numpy()))
            truth.holds({3: {"rank": 3, "step": step, "crc": crc}})


@pytest.mark.long
@pytest.mark.parametrize(
    "nodes", [2, *(pytest.param(count, marks=pytest.mark.long) for count in (3, 5, 7))]
)
def test_node_loss_recovery_works_for_other_cluster_sizes(nodes: int) -> None:
    with lab(nodes) as made:
        kill_and_resume(made, world=nodes, replicas=1, victims=1, trials=max(1, KILLS // 4))
