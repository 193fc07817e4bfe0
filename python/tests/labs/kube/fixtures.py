"""One cluster for each test file."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from lab_jobs import needs_lab

from kube.cluster import cluster
from kube.release import Release


@pytest.fixture(scope="module")
def shared_release() -> Iterator[Release]:
    needs_lab()
    with cluster() as made:
        yield Release(made)


@pytest.fixture
def release(shared_release: Release, request: pytest.FixtureRequest) -> Iterator[Release]:
    """No job runs. The nodes and the chart are as the last test left them."""
    made, failures = shared_release.cluster, request.session.testsfailed
    yield shared_release
    if request.session.testsfailed > failures:
        print(made.report())
    for namespace in ("team-a", "team-b"):
        if made.pods(namespace):
            made.kubectl("delete", "job,pod", "--all", f"--namespace={namespace}", "--wait=false")
