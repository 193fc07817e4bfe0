"""Runs a range of seeds. Prints a line for each one that fails, and a summary."""

import argparse
import collections
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from comparison import seeds
from comparison.loop.verdict import check, plan_of


def outcome(seed):
    plan = plan_of(seed)
    try:
        check(plan)
    except (AssertionError, subprocess.TimeoutExpired) as error:
        print(f"{plan}: {str(error)[-1000:]}", flush=True)
        return "failed"
    return plan["trainer"]


parser = argparse.ArgumentParser(prog="python -m comparison.loop", description=__doc__)
parser.add_argument("seeds", nargs="+", type=seeds, help="such as 7 or 1-200")
parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at once")
arguments = parser.parse_args()
os.environ["OMP_NUM_THREADS"] = "1"

chosen = [seed for some in arguments.seeds for seed in some]
began = time.monotonic()
with ThreadPoolExecutor(arguments.jobs) as pool:
    counts = collections.Counter(pool.map(outcome, chosen))
failed = counts.pop("failed", 0)
exact = ", ".join(f"{count} {trainer}" for trainer, count in counts.items())
print(f"{len(chosen)} seeds in {time.monotonic() - began:.0f} s: exact {exact}; {failed} failed")
sys.exit(failed > 0)
