"""The time until a replica exists, during a slow disk write / without a write."""

from __future__ import annotations

from argparse import Namespace

import limits
from figures import print_ratio, print_saves, print_slowness
from layouts import Job

DISKS = {"disk": limits.disk, "ext4": limits.ext4}


def measure(job: Job, tier: str, args: Namespace) -> None:
    steps = range(1, args.saves + 1)
    with DISKS[tier](job, limits.SLOWDOWN * args.interval_s):
        slow = job.train(steps, args.interval_s, "peer")
        on_disk = job.steps_in("disk")
    with DISKS[tier](job, None, disk_every=10**9):
        idle = job.train(steps, args.interval_s, "peer")
    print_ratio("median", slow[2:], idle[2:], 1.2)
    print_ratio("largest", [max(slow[2:])], [max(idle[2:])])
    print_slowness([on_disk], [slow], args.interval_s)
    if args.verbose:
        print_saves("slow", [slow])
        print_saves("idle", [idle])
