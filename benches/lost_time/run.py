"""Measures the time that a job loses to checkpoints and failures. README.md has the method."""

from __future__ import annotations

import os

# Before the imports: a process that forks must have no thread pools.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", JAX_PLATFORMS="cpu")
os.environ.update(DLROVER_LOG_LEVEL="WARNING", DLROVER_EVENT_ENABLE="false", no_proxy="*")

import argparse
import gc
import json
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, fields
from functools import partial
from importlib.metadata import version
from pathlib import Path

import psutil
from cluster import fork_isolated
from intervals import candidates
from job import Job
from report import Results, picture, ratios, table
from scenario import Scenario, Setting
from tools import OUR_OPTIONS, TOOLS
from trials import Result, measure_lost_time, measure_save

#: Between the starts of two jobs, so that they do not fail and restore at the same moments.
STAGGER_S = 2.3
PACKAGES = ("tierkeep", "torch", "orbax-checkpoint", "dlrover")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--nodes", type=int, default=2, help="each has one rank")
    add("--rank-mb", type=int, default=32, help="the size of a rank's shard")
    add("--storage-mb-s", type=int, default=20, help="for all nodes together")
    add("--step-s", type=float, default=0.5, help="the length of a training step")
    add("--crashes", type=int, default=4, help="failures that kill only the ranks")
    add("--lost-nodes", type=int, default=2, help="failures that also destroy a node")
    add("--lost-clusters", type=int, default=0, help="failures that destroy all nodes")
    add("--between-s", type=float, default=20, help="the mean training time between failures")
    add("--restart-s", type=float, default=4, help="the pause before a restart; not counted")
    add("--seed", type=int, default=1, help="of the failures")
    add("--shm-mb", type=int, default=4096, help="the size of each node's /dev/shm")
    add("--block-udp", action="store_true", help="a firewall keeps tierkeep's agents apart")
    add("--factors", type=float, nargs="+", default=[0.7, 1, 1.4], help="of the estimated interval")
    add("--only", default="", help="a regular expression for the names of tools")
    add("--jobs", type=int, default=6, help="how many run side by side")
    add("--output", type=Path, default="build/lost-time", help="for the results and logs")
    args = parser.parse_args()
    if args.nodes < 2 or args.crashes + args.lost_nodes + args.lost_clusters < 1:
        parser.error("at least two nodes and one failure are needed")
    if os.geteuid() != 0 or not all(map(shutil.which, ("bindfs", "ip", "nsenter"))):
        parser.error("root, bindfs, ip and nsenter are needed: run `make lab-tools` as root")
    return args


def run_jobs(
    measure: Callable[[Job], Result],
    scenario: Scenario,
    settings: list[Setting],
    jobs: int,
    output: Path,
) -> Results:
    """Gives each setting a cluster of its own. A job that fails is reported, and has no result."""
    folders = {s: output / re.sub(r"\W+", "-", str(s)).strip("-") for s in settings}

    def run(setting: Setting, root: Path) -> None:
        with (folders[setting] / "log.txt").open("a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        result = measure(Job(scenario, setting, root, folders[setting]))
        (folders[setting] / "result.json").write_text(json.dumps(result))

    # Shuffled, so that no tool runs only beside itself.
    waiting = random.Random(scenario.seed).sample(settings, len(settings))
    running: dict[int, Setting] = {}
    results: Results = {}
    with tempfile.TemporaryDirectory(prefix="lost-time-") as root:
        while waiting or running:
            if waiting and len(running) < jobs:
                setting = waiting.pop()
                print(f"{output.name}: {setting}", file=sys.stderr)
                shutil.rmtree(folders[setting], ignore_errors=True)
                folders[setting].mkdir(parents=True)
                running[fork_isolated(partial(run, setting, Path(root)))] = setting
                time.sleep(STAGGER_S)
                continue
            pid, status = os.wait()
            setting = running.pop(pid)
            if status == 0:
                results[setting] = json.loads((folders[setting] / "result.json").read_text())
            else:
                print(f"error: {setting} failed: see {folders[setting]}/log.txt", file=sys.stderr)
    return {setting: results[setting] for setting in settings if setting in results}


def main() -> None:
    args = parse_arguments()
    scenario = Scenario(**{field.name: getattr(args, field.name) for field in fields(Scenario)})
    output = args.output.resolve()
    if not (tools := [tool for tool in TOOLS if re.search(args.only, tool)]):
        sys.exit(f"error: --only matches none of {list(TOOLS)}")
    gc.freeze()  # A collection in a fork would copy the pages of all imported modules.

    others = [Setting(tool, every=1) for tool in tools if tool not in OUR_OPTIONS]
    saves = run_jobs(measure_save, scenario, others, 1, output / "saves")
    if len(saves) < len(others):
        sys.exit(1)
    settings = [Setting(tool) for tool in tools if tool in OUR_OPTIONS]
    for other, cost in saves.items():
        settings += candidates(scenario, other.tool, cost["stall_s"], cost["save_s"], args.factors)

    psutil.cpu_percent()
    results = run_jobs(measure_lost_time, scenario, settings, args.jobs, output / "failures")
    cpu_percent = psutil.cpu_percent()
    print(f"{scenario} The CPUs were {cpu_percent:.0f} % busy.\n\n{table(results)}")

    summary = {
        "scenario": asdict(scenario),
        "failures": [asdict(failure) for failure in scenario.failures()],
        "versions": {package: version(package) for package in PACKAGES},
        "machine": {"cores": os.cpu_count(), "jobs": args.jobs, "cpu_percent": cpu_percent},
        "saves": {setting.tool: cost for setting, cost in saves.items()},
        "results": [asdict(setting) | result for setting, result in results.items()],
        "failed": [str(setting) for setting in settings if setting not in results],
        "ratios": ratios(results),
    }
    (output / "lost-time.json").write_text(json.dumps(summary, indent=2) + "\n")
    if results:
        (output / "lost-time.svg").write_text(picture(scenario, results))
    if summary["failed"]:
        sys.exit(f"error: the comparison lacks {summary['failed']}")


if __name__ == "__main__":
    main()
