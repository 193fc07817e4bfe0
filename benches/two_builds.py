"""Compares the stall of a save and the resume after a node loss between builds, in turns.

    python benches/two_builds.py FOLDER FOLDER

Each folder is an unpacked wheel. Each round has three nodes with agents (python/tests/lab.py) and
one rank that saves every step to RAM, another node and disk. Needs root.
"""

from __future__ import annotations

import json
import os
import statistics
import sys

from between import Lab, begin, machine, turn

ROUNDS = 5

RANK = """
import json, os, statistics, sys, time, numpy as np, tierkeep
state = {"w": np.ones(2**24)}
ckpt = tierkeep.Checkpointer(sys.argv[1], agent=sys.argv[2])
begun = time.perf_counter()
if found := ckpt.restore(state):
    seconds = time.perf_counter() - begun
    assert found.step == 7 and (state["w"] == 8).all()
else:
    stalls = []
    for step in range(1, 8):
        state["w"] += 1
        begun = time.perf_counter()
        save = ckpt.save(step, state)
        stalls.append(time.perf_counter() - begun)
        save.wait("peer"), save.wait("disk")
    seconds = statistics.median(stalls[2:])
print(seconds, flush=True)
os._exit(0)
"""


def measure(build: str) -> dict[str, float]:
    os.environ["PYTHONPATH"] = build
    with Lab(3) as lab:
        lab.start_agents()
        first, *others = lab.nodes
        rank = (sys.executable, "-c", RANK, f"{lab.here}/disk/run", first.socket)
        stall = float(first.run(*rank))
        first.lose()
        lab.gathered(others)
        empty = min(
            others, key=lambda node: int(node.run("du", "-s", f"{lab.here}/ram").split()[0])
        )
        return {"stall_ms": 1000 * stall, "resume_ms": 1000 * float(empty.run(*rank))}


def main() -> None:
    begin()
    rounds: dict[str, list[dict[str, float]]] = {build: [] for build in sys.argv[1:]}
    for number in range(ROUNDS):
        for build in turn(list(rounds), number):
            rounds[build].append(measure(build))
    print(json.dumps(machine()))
    for build, results in rounds.items():
        for name in results[0]:
            values = [result[name] for result in results]
            spread = f"{min(values):.1f} to {max(values):.1f}"
            print(f"{build} {name}: {statistics.median(values):.1f} ({spread})")


if __name__ == "__main__":
    main()
