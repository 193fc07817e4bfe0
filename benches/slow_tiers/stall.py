"""The stall with a slow tier / with a fast one."""

from __future__ import annotations

from argparse import Namespace
from statistics import median

import limits
from figures import print_ratio, print_saves, print_slowness
from layouts import Job

#: How each tier is limited, and its name in `Save.progress`.
TIERS = {
    "disk": (limits.disk, "disk"),
    "ext4": (limits.ext4, "disk"),
    "network": (limits.network, "peer"),
    "bucket": (limits.bucket, "object"),
}


def applies(job: Job, tier: str) -> bool:
    if tier == "network":
        return job.layout.agents is not None
    return tier == "disk" or not job.layout.shares_folder


def measure(job: Job, tier: str, args: Namespace) -> None:
    limited_run, level = TIERS[tier]
    stalls: dict[str, list[list[float]]] = {"slow": [], "fast": []}
    steps: dict[str, list[int]] = {"slow": [], "fast": []}
    for number in range(args.rounds):
        for speed in ("fast", "slow") if number % 2 else ("slow", "fast"):
            with limited_run(job, limits.SLOWDOWN * args.interval_s if speed == "slow" else None):
                stalls[speed].append(job.train(range(1, args.saves + 1), args.interval_s))
                steps[speed].append(job.steps_in(level))
    slow, fast = stalls["slow"], stalls["fast"]
    print_ratio("total", map(sum, slow), map(sum, fast), 1.2)
    print_ratio(
        "without the first two saves", (sum(s[2:]) for s in slow), (sum(s[2:]) for s in fast)
    )
    print_ratio("median", map(median, slow), map(median, fast))
    print_ratio("largest", map(max, slow), map(max, fast))
    print_slowness(steps["slow"], slow, args.interval_s)
    print(f"  the fast tier took {steps['fast']}")
    if args.verbose:
        print_saves("slow", slow)
        print_saves("fast", fast)
