"""By default, an agent shows the names of runs only to programs on its own host."""

import re
import sys

import pytest
from nodes_job import Job, cluster
from polling import until

pytestmark = pytest.mark.system

GET = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], 9177)
connection.request("GET", sys.argv[2])
answer = connection.getresponse()
print(answer.status, answer.read().decode())
"""


def get(node, address, path):
    return node.run(sys.executable, "-c", GET, address, path)


def series(page):
    """Without the values, and without the labels that name a run."""
    return {re.sub(r'(run="|"run )[^"]*| \S+$', "", line) for line in page.splitlines()[1:]}


def test_other_hosts_get_all_metrics_with_one_id_for_each_run():
    with cluster(2) as lab:
        lab.start_agents(http="0.0.0.0:9177", run_disk_bytes_max="1GiB")
        a, b = lab.nodes
        job = Job(lab.nodes, TIERKEEP_AGENT=a.socket)
        job.restore(f"{lab.here}/disk/secret-project")
        job.save(1, "disk")
        until(lambda: "run_surviving_step{" in get(b, a.address, "/metrics"), "a health check")
        until(
            lambda: (
                series(get(b, a.address, "/metrics")) == series(get(a, "127.0.0.1", "/metrics"))
            ),
            "other hosts get the same series",
        )
        assert "secret-project" in get(a, "127.0.0.1", "/metrics")
        pages = get(b, a.address, "/metrics") + get(a, b.address, "/metrics")
        assert "secret-project" not in pages and 'owner="run run-' in pages
        [run] = a.status()["health"]["runs"]
        assert set(re.findall(r'run="([^"]*)"', pages)) == {run["metrics_id"]}
        for path in ("/", "/status.json"):
            assert get(b, a.address, path).startswith("403")
            assert get(a, "127.0.0.1", path).startswith("200")
        job.kill()
