"""How long it takes until all agents have missed one that is gone, at default settings.

    python benches/nodes/detection.py [--nodes 5] [--trials 10] [--load 0]

In turns an agent is killed (SIGKILL) and another one's cable is pulled; the time runs from just
before that until another agent's log says that it is gone, for the first and the last of them.
Before each trial, an agent stalls for a second. Each report of a live agent as lost is counted.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from between import Logs, begin, machine, show
from lab import Lab, Node

BAR_S = 2.0
STALL_S = 1.0
PATIENCE_S = 60.0
WAYS = ("killed", "cable pulled")


def trial(lab: Lab, victim: Node, way: str) -> tuple[list[float], int]:
    """One agent goes, and comes back: seconds until each other one missed it, sorted; and how often
    somebody else was missed, or it itself once more.
    """
    others = [node for node in lab.nodes if node is not victim]
    logs = Logs(others)
    began = time.time()
    if way == "killed":
        victim.kill()
    else:
        victim.cut()
    missed: dict[str, float] = {}
    while len(missed) < len(others):
        if time.time() > began + PATIENCE_S:
            raise TimeoutError(f"{victim.name}, {way}: missed by {sorted(missed)} alone")
        time.sleep(0.05)
        for death in logs.deaths():
            if death.name == victim.name:
                missed.setdefault(death.reporter, death.at)
    if way == "killed":
        victim.start_agent()
    else:
        victim.reconnect()
    lab.gathered(lab.nodes, within=PATIENCE_S)
    return sorted(at - began for at in missed.values()), len(logs.deaths()) - len(missed)


def packets(lab: Lab) -> int:
    """The number of UDP packets that all nodes have sent."""
    total = 0
    for node in lab.nodes:
        lines = Path(f"/proc/{node.pid}/net/snmp").read_text().splitlines()
        names, values = (line.split() for line in lines if line.startswith("Udp:"))
        total += int(values[names.index("OutDatagrams")])
    return total


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--nodes", type=int, default=5, help="with an agent each (default: 5)")
    parser.add_argument("--trials", type=int, default=10, help="of each way to go (default: 10)")
    parser.add_argument(
        "--settle", type=float, default=10.0, help="seconds before each trial (default: 10)"
    )
    parser.add_argument("--seed", type=int, default=1, help="of who goes (default: 1)")
    parser.add_argument("--load", type=int, default=0, help="busy processes (default: 0)")
    args = parser.parse_args()
    rng = random.Random(args.seed)
    begin()
    found: dict[str, list[list[float]]] = {way: [] for way in WAYS}
    wrong = 0
    with Lab(args.nodes) as lab, contextlib.ExitStack() as stack:
        lab.start_agents()
        time.sleep(args.settle)
        before = packets(lab)
        time.sleep(args.settle)
        rate = (packets(lab) - before) / args.settle / args.nodes
        for _ in range(args.load):
            busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(busy.kill)
        for number in range(args.trials):
            for way in WAYS:
                quiet = Logs(lab.nodes)
                stalled = rng.choice(lab.nodes)
                stalled.hang()
                time.sleep(STALL_S)
                stalled.wake()
                time.sleep(args.settle)
                wrong += len(quiet.deaths())
                victim = rng.choice(lab.nodes)
                seconds, others = trial(lab, victim, way)
                found[way].append(seconds)
                wrong += others
                show(f"{number + 1} of {args.trials}: {victim.name}, {way}: {seconds[-1]:.2f} s")
    result: dict[str, Any] = {
        way: {
            "first_misses_it_s": statistics.median(seconds[0] for seconds in trials),
            "last_misses_it_s": statistics.median(seconds[-1] for seconds in trials),
            "longest_s": max(seconds[-1] for seconds in trials),
        }
        for way, trials in found.items()
    }
    slowest = max(figures["longest_s"] for figures in result.values())
    result["packets_per_agent_and_second"] = rate
    result |= {"false_deaths": wrong, "bar_s": BAR_S, "met": slowest <= BAR_S and wrong == 0}
    print(json.dumps({"machine": machine(), "parameters": vars(args), **result}, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
