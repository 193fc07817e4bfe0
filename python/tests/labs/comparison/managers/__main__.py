"""Runs a range of seeds, as root. Prints a line for each one that fails, and a summary."""

import argparse
import contextlib
import logging
import queue
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from comparison import seeds
from comparison.managers.plan import Plan, plan_of
from comparison.managers.starts import Cluster, new_cluster
from comparison.managers.verdict import check

idle: queue.SimpleQueue[Cluster] = queue.SimpleQueue()


def fails(plan: Plan) -> bool:
    cluster = idle.get()
    try:
        check(plan, cluster)
    except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
        text = " ".join(str(error).split())
        print(f"seed {plan.seed} ({plan.manager}, {plan.way}): {text}", flush=True)
        return True
    finally:
        idle.put(cluster)
    return False


parser = argparse.ArgumentParser(prog="python -m comparison.managers", description=__doc__)
parser.add_argument("seeds", nargs="+", type=seeds, help="such as 7 or 1-100")
parser.add_argument("--skip", nargs="+", default=[], help="managers and ways to leave out")
parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at once")
parser.add_argument("-v", action="count", default=0, help="show each start; -vv with its output")
arguments = parser.parse_args()
logging.basicConfig(level=logging.WARNING - 10 * arguments.v, format="%(message)s")

plans = [plan_of(seed) for some in arguments.seeds for seed in some]
plans = [plan for plan in plans if {plan.manager, plan.way}.isdisjoint(arguments.skip)]
began = time.monotonic()
with contextlib.ExitStack() as stack, ThreadPoolExecutor(arguments.jobs) as pool:
    for _ in range(arguments.jobs):
        idle.put(stack.enter_context(new_cluster()))
    failed = sum(pool.map(fails, plans))
seconds = time.monotonic() - began
print(f"{len(plans)} seeds in {seconds:.0f} s: {len(plans) - failed} exact, {failed} failed")
sys.exit(failed > 0)
