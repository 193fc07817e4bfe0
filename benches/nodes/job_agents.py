"""What a job's own agents add to its start and to the stall of a save.

    python benches/nodes/job_agents.py

Two nodes (python/tests/labs/lab.py) with one rank of 128 MiB each save to a shared folder, in turns
without agents and with their own. The times are those of the slower rank. Needs root.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys

from between import Lab, begin, machine

RANK = """
import json, statistics, sys, time, numpy as np, tierkeep, torch.distributed as dist
dist.init_process_group("gloo")
state = {"w": np.ones(2**24)}

def timed(call):
    dist.barrier()
    begun = time.perf_counter()
    return call(), 1000 * (time.perf_counter() - begun)

for number in range(10):
    agent = ("off", "job")[number % 2]
    ckpt, created = timed(lambda: tierkeep.Checkpointer(f"{sys.argv[1]}/{number}", agent=agent))
    start, stalls = created + timed(lambda: ckpt.restore(state))[1], []
    for step in range(1, 8):
        state["w"] += 1
        stalls.append(timed(lambda: ckpt.save(step, state))[1])
        ckpt.wait_all()
    times = {"start": start, "stall": statistics.median(stalls[2:]), "close": timed(ckpt.close)[1]}
    print(json.dumps({f"{name}_ms, agent={agent}": value for name, value in times.items()}))
"""


def main() -> None:
    begin()
    env = os.environ | {"MASTER_ADDR": "n0", "MASTER_PORT": "29500", "WORLD_SIZE": "2"}
    with Lab(2) as lab:
        command = (sys.executable, "-c", RANK, str(lab.root))
        ranks = [
            node.start(*command, env=env | {"RANK": str(rank)}, stdout=subprocess.PIPE)
            for rank, node in enumerate(lab.nodes)
        ]
        outputs = [map(json.loads, rank.communicate()[0].splitlines()) for rank in ranks]
    times: dict[str, list[float]] = {}
    for first, second in zip(*outputs, strict=True):
        for name in first:
            times.setdefault(name, []).append(max(first[name], second[name]))
    print(json.dumps(machine()))
    for name, values in sorted(times.items()):
        print(f"{name}: {statistics.median(values):.1f} ({min(values):.1f} to {max(values):.1f})")


if __name__ == "__main__":
    main()
