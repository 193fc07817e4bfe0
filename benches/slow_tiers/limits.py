"""Runs with a tier that takes `seconds` for a checkpoint. With None, the tier has no limit."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator

from lab import HUB, Lab, run
from layouts import Job
from remote import Remote

#: A slow tier takes this many save intervals for a checkpoint.
SLOWDOWN = 10
#: The queue of a slow link, which delays the agents' messages too.
QUEUE_MS = 20

STORE_PORT = 9000
STORE_VARIABLES = {
    "AWS_ENDPOINT_URL": f"http://{HUB}:{STORE_PORT}",
    "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "bench",
    "AWS_SECRET_ACCESS_KEY": "bench",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextlib.contextmanager
def disk(job: Job, seconds: float | None, **settings: object) -> Iterator[None]:
    """A FUSE folder."""
    with job.new_run(mount_folder(job, seconds), **settings):
        yield


@contextlib.contextmanager
def ext4(job: Job, seconds: float | None, **settings: object) -> Iterator[None]:
    """A local file system on a slow device."""
    below = mount_folder(job, seconds)
    name, folder = uuid.uuid4().hex, f"{below}-ext4"
    for node in job.lab.nodes:
        size = f"{2**20 + 64 * job.node_bytes // 1024}k"
        node.run("mkfs.ext4", "-q", f"{job.disk}/{name}", size)
        node.run("mount", "-o", "loop,noinit_itable,X-mount.mkdir", f"{below}/{name}", folder)
    with job.new_run(folder, **settings):
        yield
    for node in job.lab.nodes:
        node.run("umount", "--lazy", folder)


@contextlib.contextmanager
def network(job: Job, seconds: float | None) -> Iterator[None]:
    with job.new_run(job.disk), slow_links(job, seconds, [node.address for node in job.lab.nodes]):
        yield


@contextlib.contextmanager
def bucket(job: Job, seconds: float | None) -> Iterator[None]:
    """Needs `start_store`."""
    with job.new_run("s3://bucket"), slow_links(job, seconds, [HUB]):
        yield


@contextlib.contextmanager
def start_store(lab: Lab) -> Iterator[Remote]:
    with Remote(["ip", "netns", "exec", lab.hub], "store.py", HUB, STORE_PORT) as store:
        store.call("take_requests")  # It answers once it listens.
        yield store


def mount_folder(job: Job, seconds: float | None) -> str:
    copies = 2 if job.layout.agents and not job.layout.shares_folder else 1  # Disk replicas.
    limit = [f"--write-rate={copies * job.node_bytes / seconds:.0f}"] if seconds else []
    folder = f"{job.lab.here}/{uuid.uuid4().hex}"
    for node in job.lab.nodes:
        node.run("mkdir", "-p", job.disk, folder)
        node.run("bindfs", "--multithreaded", *limit, job.disk, folder)  # It ends with the lab.
    return folder


@contextlib.contextmanager
def slow_links(job: Job, seconds: float | None, addresses: list[str]) -> Iterator[None]:
    """Limits what each node sends to `addresses`. `Lab.limit` would slow two tiers at once."""
    if seconds is None:
        yield
        return

    def tc(command: str) -> None:
        for node in job.lab.nodes:
            run("tc", "-n", node.namespace, *command.split())

    rate = f"{8 * job.node_bytes / seconds:.0f}bit"
    tc("qdisc add dev eth0 root handle 1: htb")
    tc("class add dev eth0 parent 1: classid 1:1 htb rate 10gbit")
    tc(f"qdisc add dev eth0 parent 1:1 tbf rate {rate} burst 32kb latency {QUEUE_MS}ms")
    for address in addresses:
        tc(f"filter add dev eth0 parent 1: protocol ip u32 match ip dst {address} flowid 1:1")
    yield
    tc("qdisc del dev eth0 root")
