"""The pods that the chart makes for each platform, on nodes that are one machine's namespaces.

A training runs in them and loses a node with all that was on it. Not here: SELinux itself, the
platforms' own disks and networks.
"""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest
import yaml
from chart import EXAMPLES, Values
from lab_job import expected
from pod_cluster import Installed, cluster
from pod_jobs import Job
from test_pods import NUMBERS, here

__all__ = ["here"]  # A fixture.

#: CI trains on one. test_chart renders and validates the values of all five.
PLATFORMS = (
    "openshift",
    *(pytest.param(name, marks=pytest.mark.long) for name in ("eks", "gke", "aks", "rke2")),
)


@pytest.mark.usefixtures("here")
@pytest.mark.parametrize("platform", PLATFORMS)
def test_a_training_loses_a_node_and_no_step(platform: str, tmp_path: Path) -> None:
    given: Values = yaml.safe_load((EXAMPLES / f"values-{platform}.yaml").read_text())
    with cluster(3, tmp_path) as made:
        chart = Installed(made, tmp_path, given | {"ram": {"bytes": "256Mi"}})
        job = Job(made, made.nodes[:2], 2, platform, NUMBERS)
        job.start(2001)
        job.until(lambda: job.complete() >= 10, "10 steps")
        told = job.complete()

        lost = made.nodes[1]
        chart.agents.pods[lost.name].end(signal.SIGKILL)
        job.end()
        for path in (
            "/dev/shm/tierkeep",
            given.get("disk", {}).get("hostPath", "/var/lib/tierkeep"),
        ):
            assert any(lost.seen(path).iterdir()), path
            shutil.rmtree(lost.seen(path))

        job = Job(made, [made.nodes[0], made.nodes[2]], 2, platform, NUMBERS)
        job.start(2001)
        job.until(lambda: len(job.said("resumed")) == 2, "both ranks are back")
        crcs = expected(2, 2000, NUMBERS)
        for words in job.said("resumed"):
            assert words["step"] >= told, words
            assert words["crc"] == crcs[words["step"]][words["rank"]], words
        job.goes_on()
        job.end()
