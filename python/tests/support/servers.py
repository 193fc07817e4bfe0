"""A server that speaks S3, for tests and to play with."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from polling import until
from ports import reserve_exactly

KEY, SECRET = "tierkeep", "tierkeep-secret"
BUCKET = "bucket"

_IDENTITY = (
    '{"identities":[{"name":"t","credentials":[{"accessKey":"%s","secretKey":"%s"}],'
    '"actions":["Admin","Read","Write","List","Tagging"]}]}'
)


class ServerOptions(dict[str, str]):
    """What a server is reached with, as `storage_options`; and its process."""

    def __init__(self, pid: int, **options: str) -> None:
        super().__init__(options)
        self.pid = pid


#: Below the ports that the kernel hands out, so that nobody gets the same number for UDP either.
_CANDIDATES = itertools.cycle(range(10_000, 19_000))


def ports(count: int) -> list[int]:
    """Reserves ports, and those 10,000 above them, where the server has gRPC."""
    candidates = itertools.islice(_CANDIDATES, 9_000)
    free = (port for port in candidates if reserve_exactly(port) and reserve_exactly(port + 10_000))
    found = list(itertools.islice(free, count))
    assert len(found) == count, "too few ports between 10,000 and 19,000 are free"
    return found


def _weed() -> str:
    weed = Path(sys.executable).with_name("weed")
    assert weed.exists(), f"{weed} is not there: `make setup` installs it"
    return str(weed)


@contextlib.contextmanager
def s3(
    directory: Path,
    volumes: int = 30,
    *,
    ip: str = "127.0.0.1",
    within: Sequence[str] = (),
    bucket: str = BUCKET,
) -> Iterator[ServerOptions]:
    """A server with an empty bucket, for as many GB as it has `volumes`.

    `within`: the words that run a command where it is to be, with the address `ip`. Gives what it
    is reached with.
    """
    directory.mkdir(parents=True, exist_ok=True)
    identities = directory / "s3.json"
    identities.write_text(_IDENTITY % (KEY, SECRET))
    master, volume, filer, port = ports(4)
    command = [
        *within, _weed(), "server", f"-ip={ip}", f"-ip.bind={ip}", f"-dir={directory}",
        f"-master.port={master}", f"-volume.port={volume}", "-filer", f"-filer.port={filer}",
        "-s3", f"-s3.port={port}", f"-s3.config={identities}",
        "-s3.port.iceberg=0", "-s3.port.lance=0", "-master.telemetry=false",
        "-master.volumeSizeLimitMB=1024", f"-volume.max={volumes}",
        # By default it refuses objects when less than 1 % of the disk is free: gigabytes.
        "-volume.minFreeSpace=64MiB",
    ]  # fmt: skip
    with (directory / "log").open("wb") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        _make_bucket(server, within, (ip, master, port), directory / "log", bucket)
        yield ServerOptions(
            server.pid,
            aws_endpoint=f"http://{ip}:{port}",
            aws_access_key_id=KEY,
            aws_secret_access_key=SECRET,
            aws_region="us-east-1",
        )
    finally:
        server.kill()
        server.wait()


def _make_bucket(
    server: subprocess.Popen[bytes],
    within: Sequence[str],
    at: tuple[str, int, int],
    log: Path,
    bucket: str,
) -> None:
    ip, master, port = at
    connect = f"import socket; socket.create_connection(({ip!r}, {port}), 1)"
    made = ""

    def output() -> str:
        return f"{made}\n{log.read_text()[-4000:]}"

    def has_bucket() -> bool:
        nonlocal made
        assert server.poll() is None, f"the server has exited: {output()}"
        there = subprocess.run([*within, sys.executable, "-c", connect], capture_output=True)
        if there.returncode != 0:
            return False
        shell = [*within, _weed(), "shell", f"-master={ip}:{master}"]
        asked = f"s3.bucket.create -name {bucket}\ns3.bucket.list\n"
        made = subprocess.run(shell, input=asked, capture_output=True, text=True).stdout
        return f"\n  {bucket}\t" in made

    until(has_bucket, lambda: f"the bucket: {output()}", pause=0.1)
