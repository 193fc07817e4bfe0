"""A job whose agents are upgraded from a release while it saves: `make test-upgrade`.

`TIERKEEP_OLD_COMMAND` is that release's `tierkeep`, which `lab_release.py` builds. The trainers are
of the present code all the time.
"""

from __future__ import annotations

import filecmp
import os
import re
import signal

import pytest
from lab import COMMAND, Lab, Node
from lab_jobs import ENDLESS, Job, Truth, needs_lab

OLD = os.environ.get("TIERKEEP_OLD_COMMAND", "")
WORLD = 8
NUMBERS = 50_000
#: How the two releases say that a tier leaves a step out on purpose.
SKIPPED = re.compile("not due for disk|skipped for (disk|other nodes) because")

pytestmark = [
    pytest.mark.heartbeats,
    pytest.mark.long,
    pytest.mark.skipif(
        not OLD, reason="NO UPGRADE from a release is tested: `make test-upgrade` builds it"
    ),
]


class Upgrade:
    """What happens to the job, and what must hold after it."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.truth = Truth(WORLD, NUMBERS)

    def upgrade(self, node: Node) -> None:
        """The same ranks go on with the next agent."""
        node.kill(signal.SIGTERM)
        node.program = COMMAND
        node.start_agent(peer_addresses=node.address)  # Older agents must ignore it.
        self.job.lab.gathered(self.job.lab.nodes, 60)
        self.job.listen(0.5)  # What was said meanwhile is no sign that it goes on.
        self.job.goes_on(6)  # One of them goes to disk.

    def lose(self, node: Node) -> None:
        """An empty host with the same release takes its place."""
        node.lose()
        self.job.kill()
        safe = self.job.on_peers
        node.replace()
        node.start_agent()
        self.job.start(self.job.lab.nodes, ENDLESS)
        assert self.job.has_resumed() >= safe, self.job.logs()
        self.truth.holds(self.job.resumed)
        self.job.goes_on(6)


@pytest.mark.parametrize("leader", ["old", "new"])
def test_job_survives_node_losses_during_a_rolling_upgrade_of_the_agents(leader: str) -> None:
    needs_lab()
    assert not filecmp.cmp(OLD, COMMAND), "TIERKEEP_OLD_COMMAND is the present command"
    with Lab(4) as made, Job(made, WORLD, numbers=NUMBERS, step_s=0.1) as job:
        for node in made.nodes:
            node.program = os.path.realpath(OLD)
        made.start_agents()
        job.start(made.nodes, ENDLESS)
        assert job.has_resumed() == 0
        job.goes_on(6)
        trial = Upgrade(job)
        # Rank 0 is on the first node.
        *order, last = made.nodes if leader == "new" else made.nodes[::-1]
        # Lost are a node of each release, and the leader's.
        for node, lost in zip(order, (order[2], order[1], made.nodes[0]), strict=True):
            trial.upgrade(node)
            trial.lose(lost)
        trial.upgrade(last)
        trial.lose(order[1])
        failed = [
            report for report in job.saved if report["why"] and not SKIPPED.search(report["why"])
        ]
        on_peers = sum(report["peer"] for report in job.saved)
        print(
            f"leader's agent {leader}: 4 agents upgraded, 4 nodes lost, {job.on_peers} steps; "
            f"{len(job.saved)} saves of {WORLD} ranks, {on_peers} on peers, {len(failed)} failed"
        )
        for report in failed:
            print(f"  step {report['step']}, rank {report['rank']}: {report['why']}")
