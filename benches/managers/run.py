"""torchtitan's and Orbax's managers on two nodes, with and without tierkeep beside them.

Two nodes have one core and 1 GB of state each. tierkeep's step goes to RAM and to the other node,
and the framework's asynchronous save to disk. Training is a matrix product. A resume counts from
the creation of the manager in a new process. Needs root, 16 GB of free memory and a quiet machine.
"""

from __future__ import annotations

import argparse
import collections
import itertools
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path[:0] = [str(ROOT / "python/tests/support"), str(ROOT / "python/tests/labs")]

from lab import Lab  # noqa: E402

PYTHONS = {"orbax": sys.executable, "torchtitan": str(ROOT / "build/tools/torchtitan/bin/python")}
RESUMES = 3
_PORTS = itertools.count(21_000)


def start(lab: Lab, framework: str, tool: str, phase: str, size: int) -> list[dict[str, float]]:
    """Runs both ranks, kills them, and returns what rank 0 has measured."""
    variables = os.environ | {
        "WORLD_SIZE": "2",
        "MASTER_ADDR": lab.nodes[0].address,
        "MASTER_PORT": str(next(_PORTS)),
        "SHARD_BYTES": str(size),
        "OMP_NUM_THREADS": "1",
        "TIERKEEP_THREADS": "1",
    }
    script = str(Path(__file__).with_name("rank.py"))
    command = [PYTHONS[framework], script, framework, tool, phase, str(lab.root)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    ranks = [
        node.start(*command, env=variables | {"RANK": str(rank)}, **pipes)
        for rank, node in enumerate(lab.nodes)
    ]
    line = next(line for line in ranks[0].stdout if line.startswith("[{"))
    for node in lab.nodes:
        node.kill()
    return json.loads(line)


def measure(framework: str, tool: str, size: int) -> dict[str, float]:
    values = collections.defaultdict(list)
    with Lab(2, ram_mib=8 * size // 2**20) as lab:
        for phase in ["save", *["resume"] * RESUMES]:
            for one in start(lab, framework, tool, phase, size):
                print(framework, tool, one, file=sys.stderr, flush=True)
                for name, value in one.items():
                    values[name].append(value)
    return {name: statistics.median(all_of) for name, all_of in values.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--frameworks", nargs="+", choices=PYTHONS, default=list(PYTHONS))
    parser.add_argument("--bytes", type=int, default=10**9, help="of the state on each node")
    arguments = parser.parse_args()
    for framework in arguments.frameworks:
        ours = measure(framework, "tierkeep", arguments.bytes)
        native = measure(framework, "native", arguments.bytes)
        for label, value, other in [
            ("stall / a copy", ours["stall"], ours["copy"]),
            ("stall / native", ours["stall"], native["stall"]),
            ("training lost / native", ours["lost"], native["lost"]),
            ("resume from RAM / native from a warm disk", ours["resume"], native["resume"]),
        ]:
            print(
                f"{framework}: {label}: {value:.3f} s / {other:.3f} s = {value / other:.2f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
