"""Runs a range of seeds. Prints a line for each one that fails, and a summary."""

import argparse
import collections
import logging
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from comparison import seeds
from comparison.plan import Plan, plan_of
from comparison.verdict import Verdict, compare


def outcome(plan: Plan) -> str:
    try:
        verdict = compare(plan)
    except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
        verdict = Verdict([f"{type(error).__name__}: {str(error)[-300:]}"])
    if not verdict.failures:
        return "exact" if verdict.is_exact else "as good"
    text = " ".join("; ".join(verdict.failures).split())
    print(f"seed {plan.seed} ({plan.trainer}, {plan.way}): {text}", flush=True)
    return "failed"


parser = argparse.ArgumentParser(prog="python -m comparison", description=__doc__)
parser.add_argument("seeds", nargs="+", type=seeds, help="such as 7 or 1-300")
parser.add_argument("--skip", nargs="+", default=[], help="trainers and ways to leave out")
parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at once")
parser.add_argument("-v", action="count", default=0, help="show each start; -vv with its output")
arguments = parser.parse_args()
logging.basicConfig(level=logging.WARNING - 10 * arguments.v, format="%(message)s")
os.environ["OMP_NUM_THREADS"] = "1"

plans = [plan_of(seed) for some in arguments.seeds for seed in some]
plans = [plan for plan in plans if {plan.trainer, plan.way}.isdisjoint(arguments.skip)]
began = time.monotonic()
with ThreadPoolExecutor(arguments.jobs) as pool:
    counts = collections.Counter(pool.map(outcome, plans))
print(
    f"{len(plans)} seeds in {time.monotonic() - began:.0f} s: {counts['exact']} exact, "
    f"{counts['as good']} as good as the framework's own resume, {counts['failed']} failed"
)
sys.exit(counts["failed"] > 0)
