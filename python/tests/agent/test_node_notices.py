"""An agent without Kubernetes learns that its machine ends: from a file, or from its cloud."""

from __future__ import annotations

import http.server
import json
import signal
import subprocess
import sys
import threading

import pytest
from agents import COMMAND, Agent
from polling import until
from test_node import Node, node, save

import tierkeep

pytestmark = pytest.mark.slow

__all__ = ["node"]  # A fixture.

SPOT = "/latest/meta-data/spot/instance-action"
INSTANCE = "/computeMetadata/v1/instance"
EVENTS = "/metadata/scheduledevents"

#: The header without which each cloud refuses a request, by the beginning of the path.
HEADERS = {
    "/latest/api/token": ("X-aws-ec2-metadata-token-ttl-seconds", "60"),
    "/latest/meta-data": ("X-aws-ec2-metadata-token", "a token"),
    "/computeMetadata": ("Metadata-Flavor", "Google"),
    "/metadata": ("Metadata", "true"),
}


def events(*pairs):
    listed = [{"EventType": kind, "Resources": [name]} for kind, name in pairs]
    return json.dumps({"DocumentIncarnation": 1, "Events": listed})


class Metadata(http.server.ThreadingHTTPServer):
    """The metadata services of all three clouds. Its first answers are no notice for this node."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.is_broken, self.requests = False, 0
        self.items = {
            "PUT /latest/api/token": "a token",
            f"GET {INSTANCE}/preempted": "FALSE",
            f"GET {INSTANCE}/maintenance-event": "MIGRATE_ON_HOST_MAINTENANCE",
            f"GET {EVENTS}": events(("Freeze", "gpu_1"), ("Preempt", "gpu_2")),
            "GET /metadata/instance/compute/name": "gpu_1",
        }

    def is_asked_again(self):
        before = self.requests
        until(lambda: self.requests >= before + 3, "the agent asks again")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        [(name, value)] = [pair for start, pair in HEADERS.items() if path.startswith(start)]
        text = self.server.items.get(f"{self.command} {path}")
        status = 401 if self.headers[name] != value else 404 if text is None else 200
        self.server.requests += 1
        self.send_response(503 if self.server.is_broken else status)
        self.end_headers()
        self.wfile.write((text or "").encode())

    def do_PUT(self):
        self.do_GET()

    def log_message(self, *_):
        pass


@pytest.fixture
def metadata():
    with Metadata() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def start(node: Node, sources: str) -> Agent:
    node.agent = Agent(node.ram, "--node-notices", sources)
    return node.agent


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("cloud", "item", "text", "why"),
    [
        ("aws", SPOT, '{"action": "terminate"}', "AWS takes this spot instance back"),
        ("gcp", f"{INSTANCE}/preempted", "TRUE", "Google Cloud has preempted it"),
        ("gcp", f"{INSTANCE}/maintenance-event", "TERMINATE_ON_HOST_MAINTENANCE", "maintenance"),
        ("azure", EVENTS, events(("Preempt", "gpu_1")), "the event Preempt"),
    ],
    ids=["aws", "gcp-spot", "gcp-maintenance", "azure"],
)
def test_preemption_notice_arriving_with_sigterm_saves_the_last_step(
    node, metadata, tmp_path, cloud, item, text, why
):
    agent = start(node, f"{cloud}={metadata.url}")
    ckpt = node.open(disk_every=1000, object_every=1000)
    save(ckpt, 1)
    metadata.is_asked_again()
    assert node.leaving() is None
    metadata.items[f"GET {item}"] = text
    agent.process.send_signal(signal.SIGTERM)
    until(lambda: "which may save once more" in agent.log.read_text(), "it says why it stays")
    assert why in node.leaving()
    save(ckpt, 2)
    ckpt.close()
    assert agent.process.wait(40) == 0
    assert tierkeep.latest_step(f"file://{tmp_path}/bucket/run") == 2
    assert "could not read notices" not in agent.log.read_text()


TRAINS = """
import sys, time, tierkeep
state = {"steps": 0}
with tierkeep.Checkpointer(sys.argv[1], every=10**6) as ckpt:
    for step in ckpt.loop(state, 10**6):
        state["steps"] += 1
        print(step, flush=True)
        time.sleep(0.05)
"""


def test_run_stops_its_command_at_a_notice_and_does_not_restart_it(run, metadata):
    flags = ["--restarts=1", f"--node-notices=aws={metadata.url}"]
    command = [COMMAND, "run", run, *flags, "--", sys.executable, "-c", TRAINS, run]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as job:
        try:
            assert job.stdout.readline() == b"1\n"
            metadata.is_asked_again()
            assert job.poll() is None
            metadata.items[f"GET {SPOT}"] = "{}"
            steps, errors = job.communicate(timeout=60)
        finally:
            job.terminate()
    assert job.returncode == 143 and b"AWS takes this spot instance back" in errors
    assert tierkeep.load(run) == {"steps": int(steps.split()[-1])}


def test_node_drains_while_the_notice_file_exists(node, tmp_path):
    file = tmp_path / "node-ends"
    agent = start(node, str(file))
    save(node.open(disk_every=1000, object_every=1000), 1)
    assert node.rank()["object_step"] is None
    file.touch()
    until(lambda: node.rank()["object_step"] == 1, "the bucket has it")
    assert node.leaving() == f"the file {file} exists"
    file.unlink()
    until(lambda: node.leaving() is None, "it stays")
    assert agent.stop(signal.SIGTERM) == 0, "an upgrade waits for no trainer"


def test_failing_metadata_service_keeps_the_preemption_notice_and_logs_once(node, metadata):
    metadata.items[f"GET {SPOT}"] = "{}"
    agent = start(node, f"aws={metadata.url}")
    until(lambda: node.leaving() is not None, "it leaves")
    metadata.is_broken = True
    metadata.is_asked_again()
    assert node.leaving() is not None
    assert agent.log.read_text().count("could not read notices") == 1


def test_preemption_notice_overrides_a_cordon_and_is_reported_on_the_node(node, tmp_path):
    file = tmp_path / "node-ends"
    node.start("--node-notices", str(file))
    save(node.open(object_every=1000), 1)

    def held():
        return node.api.annotations().get("tierkeep.dev/held", "")

    until(lambda: "that no bucket has" in held(), "it is held")
    node.api.spec(unschedulable=True)
    until(lambda: node.leaving() == "it is cordoned", "it is cordoned")
    file.touch()
    until(lambda: "it is leaving" in held(), "the Node says it")
    assert node.leaving() == f"the file {file} exists"
    file.unlink()
    until(lambda: node.leaving() == "it is cordoned", "the cordon is left")
