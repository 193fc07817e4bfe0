"""A rank like `nodes_rank.py` that runs on two releases, and so uses only the documented API."""

import json
import logging
import sys

import torch
import torch.distributed as dist
from lab_job import State

import tierkeep

dist.init_process_group("gloo")
state = State(dist.get_rank())
arrays = {"weights": state.weights, "momentum": state.momentum}
ckpt = None
step = 0
logged = []
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: logged.append(record.getMessage())
logging.getLogger("tierkeep").addHandler(handler)


def restore(run, **options):
    """Returns the step that it resumes from, and its tier."""
    global ckpt, step
    ckpt = tierkeep.Checkpointer(run, **options)
    found = ckpt.restore(arrays)
    step = found.step if found else 0
    return step, found and found.tier


def train(level):
    """Trains one step, and waits until its checkpoint has reached `level`."""
    global step
    total = torch.tensor([state.own()])
    dist.all_reduce(total)
    step += 1
    state.train(step, int(total))
    ckpt.save(step, arrays).wait(level)


for line in sys.stdin:
    try:
        print(json.dumps({"value": eval(line)}), flush=True)
    except tierkeep.TierkeepError as error:
        print(json.dumps({"error": str(error)}), flush=True)
