"""Measures whether a slow tier slows anything else. README.md in this folder has the method."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from pathlib import Path

sys.path.insert(1, str(Path(__file__).resolve().parents[2] / "python/tests/labs"))

import bucket_requests
import replica
import resume
import stall
import stop
from lab import LabUnavailableError
from layouts import LAYOUTS, start_job
from limits import STORE_VARIABLES, start_store

ROWS = ["stall", "replica", "stop", "resume", "requests"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add, tiers = parser.add_argument, ["disk", "network", "bucket"]
    local = [name for name, layout in LAYOUTS.items() if not layout.shares_folder]
    add("--rows", nargs="+", choices=ROWS, default=ROWS, help="what to measure")
    add("--layouts", nargs="+", choices=LAYOUTS, default=local, help="for the first three rows")
    add("--tiers", nargs="+", choices=stall.TIERS, default=tiers, help="for the first three rows")
    add("--rounds", type=int, default=3, help="for stall, stop and resume")
    add("--saves", type=int, default=24, help="saves in a round")
    add("--interval-s", type=float, default=0.15, help="training time between saves")
    add("--mib", type=int, default=8, help="the state of a rank")
    add("--resume-mib", type=int, default=1024, help="the state for resume")
    add("--verbose", action="store_true", help="print the time of every save")
    return parser.parse_args()


def measure_layout(name: str, args: argparse.Namespace) -> None:
    with start_job(LAYOUTS[name], args.mib) as job, start_store(job.lab):
        for tier in (tier for tier in args.tiers if stall.applies(job, tier)):
            if "stall" in args.rows:
                print(f"{name}, {tier}: stall with a slow tier / with a fast one", flush=True)
                stall.measure(job, tier, args)
            if "replica" in args.rows and job.layout.agents and tier in replica.DISKS:
                print(f"{name}, {tier}: time to a replica during a write / without", flush=True)
                replica.measure(job, tier, args)
    for tier in args.tiers:
        if "stop" in args.rows and stop.applies(LAYOUTS[name], tier):
            print(f"{name}, {tier}: stop with a disk / without one", flush=True)
            stop.measure(LAYOUTS[name], tier, args)


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Removes the labs.
    for name in list(os.environ):
        is_setting = name.startswith(("TIERKEEP_", "AWS_")) or name.lower().endswith("_proxy")
        if is_setting and name != "TIERKEEP_LOG":
            del os.environ[name]
    os.environ.update(STORE_VARIABLES, TORCH_CPP_LOG_LEVEL="ERROR")
    if {"stall", "replica", "stop"} & set(args.rows):
        if not shutil.which("bindfs"):
            raise LabUnavailableError("bindfs not found")
        for name in args.layouts:
            measure_layout(name, args)
    if "resume" in args.rows:
        print(f"resume of {args.resume_mib} MiB in a new process / a plain copy", flush=True)
        resume.measure(args)
    if "requests" in args.rows:
        print("bucket requests for each uploaded save", flush=True)
        bucket_requests.measure()


if __name__ == "__main__":
    try:
        main()
    except LabUnavailableError as error:
        sys.exit(f"error: {error}")
