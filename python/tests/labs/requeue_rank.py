"""A rank with a sharded tensor and the training loop of the docs. It evaluates one expression for
each line of its input. `test_requeues.py` starts it.
"""

import json
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

import tierkeep

dist.init_process_group("gloo")
size = dist.get_world_size()
weights = torch.arange(1200).chunk(size)[dist.get_rank()].clone()
state = {"w": DTensor.from_local(weights, init_device_mesh("cpu", (size,)), [Shard(0)])}
step = 0
ckpt: tierkeep.Checkpointer


def restore(run: str, **options: Any) -> tuple[int, float]:
    """The step, and the seconds that `restore` took."""
    global ckpt, step
    ckpt = tierkeep.Checkpointer(run, **options)
    begun = time.monotonic()
    found = ckpt.restore(state)
    step = found.step if found else 0
    return step, time.monotonic() - begun


def train(last: int, stops: bool = False, level: str | None = None) -> int:
    """Trains up to `last` and waits for its `level`. If it `stops`, SIGTERM ends the job."""
    global step
    while step < last:
        step += 1
        time.sleep(0.02)
        total = weights.sum()
        try:
            dist.all_reduce(total)
        except RuntimeError:
            sys.exit(1)  # Another rank is dead.
        weights.copy_((31 * weights + total + step) % 1_000_003)
        if level and step == last:
            ckpt.save(step, state).wait(level, 120)
        else:
            ckpt.step(step, state)
        if stops and ckpt.stop_requested():
            ckpt.close()
            break
    return step


for line in sys.stdin:
    try:
        print(json.dumps({"value": eval(line)}), flush=True)
    except tierkeep.TierkeepError as error:
        print(json.dumps({"error": str(error)}), flush=True)
