"""A data-parallel rank that evaluates each line of its input. `nodes_job.py` starts it."""

import json
import sys

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Replicate, Shard, init_device_mesh

import tierkeep

TENSORS = 6


def train(run, state_bytes, shards, **options):
    """Resumes, or saves step 1 of a new run. Each replica of the model has `shards` ranks."""
    global ckpt, state
    mesh = init_device_mesh("cpu", (dist.get_world_size() // shards, shards))
    placements = [Replicate(), Shard(0) if shards > 1 else Replicate()]
    torch.manual_seed(dist.get_rank() % shards)
    # Random bytes, which compression does not shrink.
    values = torch.randint(256, (TENSORS, state_bytes // TENSORS // shards), dtype=torch.uint8)
    live = torch.zeros_like(values)
    state = [DTensor.from_local(row, mesh, placements) for row in live]
    ckpt = tierkeep.Checkpointer(run, **options)
    if ckpt.restore(state):
        return "resumed" if torch.equal(live, values) else "wrong bytes"
    live.copy_(values)
    ckpt.save(1, state).wait("object", 60)
    return "saved"


dist.init_process_group("gloo")
for line in sys.stdin:
    print(json.dumps({"value": eval(line)}), flush=True)
