"""The time from SIGTERM until the bucket has the last step, with a disk / without one."""

from __future__ import annotations

import contextlib
import time
from argparse import Namespace
from collections.abc import Iterator

import limits
from figures import print_ratio
from layouts import Job, Layout, start_job


def applies(layout: Layout, tier: str) -> bool:
    return tier == "disk" or (tier == "network" and layout.agents is not None)


def measure(layout: Layout, tier: str, args: Namespace) -> None:
    from_signal: dict[bool, list[float]] = {True: [], False: []}
    from_save: dict[bool, list[float]] = {True: [], False: []}
    for number in range(args.rounds):
        for has_disk in (False, True) if number % 2 else (True, False):
            with _new_job(layout, tier, has_disk, args) as job:
                job.train(range(1, args.saves + 1), args.interval_s)
                signalled = time.monotonic()
                _train_until_stopped(job, args.saves + 1, args.interval_s)
                saved = time.monotonic()
                job.each("wait", "object")
                from_signal[has_disk].append(time.monotonic() - signalled)
                from_save[has_disk].append(time.monotonic() - saved)
    print_ratio("from the signal", from_signal[True], from_signal[False], 1.2)
    print_ratio("from the last save", from_save[True], from_save[False])


@contextlib.contextmanager
def _new_job(layout: Layout, tier: str, has_disk: bool, args: Namespace) -> Iterator[Job]:
    """A process stops only once, so each round needs new ranks."""
    seconds = limits.SLOWDOWN * args.interval_s
    with start_job(layout, args.mib) as job, limits.start_store(job.lab):
        settings = {}
        if has_disk:
            settings["disk"] = limits.mount_folder(job, seconds if tier == "disk" else None)
        nodes = [node.address for node in job.lab.nodes]
        with (
            job.new_run("s3://bucket", **settings),
            limits.slow_links(job, seconds if tier == "network" else None, nodes),
        ):
            yield job


def _train_until_stopped(job: Job, step: int, interval_s: float) -> None:
    job.each("terminate")
    while True:
        job.each("update", step)
        time.sleep(interval_s)
        if all(job.each("step", step)):
            return
        step += 1
