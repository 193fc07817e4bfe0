"""The settings for parallel uploads, against a mock store that counts open requests."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from agents import Agent
from shared_memory import RAM_PARENT

pytestmark = pytest.mark.slow

TRAINER = """
import sys, numpy, tierkeep
ckpt = tierkeep.Checkpointer("s3://bucket/run", agent=sys.argv[1])
ckpt.save(1, dict(w=numpy.zeros(int(sys.argv[2]) << 24, "u1"))).wait("object")
"""


class Store(ThreadingHTTPServer):
    """Enough of S3 to begin an upload. It never answers the request for a part."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects: dict[str, bytes] = {}
        self.open_parts = threading.Semaphore(0)
        self.closing = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Store

    def reply(self, status: int, body: bytes = b"") -> None:
        self.send_response(206 if "Range" in self.headers else status)
        if "Range" in self.headers:  # Records are read in one range.
            self.send_header("Content-Range", f"bytes 0-{len(body) - 1}/{len(body)}")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        body = b"<Result></Result>" if query else self.server.objects.get(path)
        self.reply(404 if body is None else 200, body or b"")

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        begun, deleted = b"<UploadId>1</UploadId>", b"<Deleted><Key>k</Key></Deleted>"
        self.reply(200, b"<Result>%b</Result>" % (begun if "uploads" in self.path else deleted))

    def do_PUT(self) -> None:
        if "partNumber" in self.path:
            self.server.open_parts.release()
            self.server.closing.wait()
            return
        exists = self.path in self.server.objects
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.objects.setdefault(self.path, body)
        self.reply(412 if exists else 200)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("has_agent", "buffers", "parts"),
    [
        (True, "48MiB", 3),
        (False, "32MiB", 2),
        pytest.param(True, "500MiB", 32, marks=pytest.mark.long),
    ],
)
def test_upload_settings_control_the_number_of_concurrent_requests_and_threads(
    monkeypatch: pytest.MonkeyPatch, has_agent: bool, buffers: str, parts: int
) -> None:
    with ExitStack() as stack:
        store = stack.enter_context(Store())
        threading.Thread(target=store.serve_forever, args=(0.02,)).start()
        stack.callback(store.shutdown)
        stack.callback(store.closing.set)
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{store.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
            monkeypatch.setenv(name, "test")
        ram = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=RAM_PARENT))) / "ram"
        socket, uploader = "off", None
        if has_agent:
            agent = Agent(ram, "--object-buffer-bytes", buffers, "--object-threads", "5")
            stack.callback(agent.stop, signal.SIGKILL)
            socket, uploader = str(agent.socket), agent.process
        else:
            monkeypatch.setenv("TIERKEEP_RAM_DIR", str(ram))
            monkeypatch.setenv("TIERKEEP_OBJECT_BUFFER_BYTES", buffers)
            monkeypatch.setenv("TIERKEEP_OBJECT_THREADS", "5")
        command = [sys.executable, "-c", TRAINER, socket, str(parts)]
        trainer = stack.enter_context(subprocess.Popen(command))
        stack.callback(trainer.kill)

        assert all(store.open_parts.acquire(timeout=25) for _ in range(parts))
        assert not store.open_parts.acquire(timeout=0.3), "the shard's last part has to wait"
        threads = Path(f"/proc/{(uploader or trainer).pid}/task").glob("*/comm")
        assert [name.read_text() for name in threads].count("tierkeep-object\n") >= 5
