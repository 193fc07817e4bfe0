"""Plays each cell of the table "What survives" in docs/clusters/several-nodes.md on real agents.

The expected results are read from that table. Each test is one column: the jobs of all set-ups run
on the same three nodes and suffer the loss together. The bucket is a folder outside the nodes.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import uuid

import pytest
from lab import lab
from lab_jobs import needs_lab
from losses_job import IN_BUCKET, IN_RAM, ON_DISK
from repository import ROOT, SUPPORT

pytestmark = pytest.mark.system

PAGE = ROOT / "docs/clusters/several-nodes.md"
STEPS = {
    "newest step": IN_RAM,
    "replicated step": IN_RAM,  # The jobs wait for the replicas of each step.
    "disk step": ON_DISK,
    "bucket step": IN_BUCKET,
    "nothing": 0,
}


def table():
    """Maps each loss to the text of its cells, by set-up."""
    text = re.search(r"^\| set-up .*?\n\n", PAGE.read_text(), re.M | re.S)[0]
    head, _, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in text.strip().splitlines()
    )
    return {loss: {row[0]: row[at] for row in rows} for at, loss in enumerate(head) if at}


def setups(made):
    disk, shared = f"{made.here}/disk", f"{made.root}/shared"
    agents = {"agent": made.nodes[0].socket, "disk_every": 2}
    alone = {**agents, "agent": False, "ram_dir": f"{made.here}/ram/alone", "replicas": 0}
    bucket = {"destination": f"file://{made.root}/bucket/run", "object_every": IN_BUCKET}
    return {
        "shared folder, no replicas": {**alone, "destination": f"{shared}/alone"},
        "shared folder, replicas": {**agents, "destination": f"{shared}/agents"},
        "local disks, replicas": {**agents, "destination": f"{disk}/copies"},
        "local disks, parity": {**agents, "destination": f"{disk}/xor", "redundancy": "xor:3"},
        "local disks, `disk_replicas=False`": {
            **agents,
            "destination": f"{disk}/single",
            "disk_replicas": False,
        },
        "local disks, `replicas=0`": {**agents, "destination": f"{disk}/none", "replicas": 0},
        "local disks, replicas, bucket": {**agents, **bucket, "disk": f"{disk}/bucket"},
    }


class Launcher:
    """Starts one process on each node, which is one rank of all jobs."""

    def __init__(self):
        self.ranks = []

    def run(self, nodes, action, jobs):
        """Returns rank 0's result of each job, after a check that the other ranks agree."""
        self.kill()
        common = {"attempt_id": uuid.uuid4().hex, "timeouts_s": {"attempt_wait_s": 10}}
        jobs = {name: {**options, **common} for name, options in jobs.items()}
        script = SUPPORT / "losses_job.py"
        for rank, node in enumerate(nodes):
            env = {**os.environ, "RANK": str(rank), "WORLD_SIZE": str(len(nodes))}
            named = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', node.name)
            command = (*named, sys.executable, str(script), action, json.dumps(jobs))
            self.ranks.append(node.start(*command, env=env, stdout=subprocess.PIPE))
        first, *others = (json.loads(rank.stdout.readline()) for rank in self.ranks)
        for other in others:
            for name, result in first.items():
                both_failed = isinstance(result, str) and isinstance(other[name], str)
                assert both_failed or other[name] == result, (name, result, other[name])
        return first

    def kill(self):
        for rank in self.ranks:
            rank.kill()
            rank.communicate()
        self.ranks = []


def strike(made, loss):
    """Returns the nodes of the next start. A spare takes the place of rank 0's dead node."""
    dead, *others, spare = made.nodes
    if loss == "process":
        return [dead, *others]
    hit = [dead] if loss == "node" else made.nodes
    for node in hit:
        node.hang()  # All at the same moment, so that no agent reacts.
    for node in hit:
        node.lose()
    if loss == "cluster":
        shutil.rmtree(made.root / "shared")
    back = [node for node in hit if node is not dead or loss in ("power", "cluster")]
    for node in back:
        node.replace() if loss == "cluster" else node.reboot()
        node.start_agent()
    if back:
        made.gathered(back)
    return [dead if dead in back else spare, *others]


@pytest.mark.long
@pytest.mark.parametrize(
    "loss", [pytest.param(loss, marks=[pytest.mark.long] * (" and " in loss)) for loss in table()]
)
def test_each_setup_survives_the_failures_that_the_docs_promise(loss):
    needs_lab()
    cells, launcher = table()[loss], Launcher()
    with lab(4) as made:
        jobs = setups(made)
        assert jobs.keys() == cells.keys()
        try:
            launcher.run(made.nodes[:3], "save", jobs)
            nodes = strike(made, loss)
            results = launcher.run(nodes, "resume", jobs)
            # A cell that names an argument: the start is refused without it.
            asks = {name: re.search(r"`(\w+)=True`", cell) for name, cell in cells.items()}
            asks = {name: found for name, found in asks.items() if found}
            for name, found in asks.items():
                assert f"{found[1]}=True" in str(results[name]), (name, results[name])
            if asks:
                retried = {name: {**jobs[name], found[1]: True} for name, found in asks.items()}
                results |= launcher.run(nodes, "resume", retried)
        finally:
            launcher.kill()
    assert results == {name: STEPS[cell.partition(",")[0]] for name, cell in cells.items()}
