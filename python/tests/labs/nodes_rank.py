"""A rank that evaluates one expression for each line of its input. `nodes_job.py` starts it."""

import json
import logging
import os
import sys

import numpy as np
import torch.distributed as dist

import tierkeep
from tierkeep._base import _status

rank = int(os.environ["RANK"])
state = {"w": np.zeros(int(os.environ.get("NUMBERS", 1000)))}
logged = []
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: logged.append(record.getMessage())
logging.getLogger("tierkeep").addHandler(handler)
status_lines = []
_status.show = status_lines.append
ckpt = None


def value(step):
    return step and 100 * step + (rank if rank in ckpt.settings["savers"] else 0)


def restore(run, rollback_to=None, **options):
    global ckpt
    state["w"][:] = 0
    ckpt = tierkeep.Checkpointer(run, **options)
    found = ckpt.restore(state, rollback_to=rollback_to)
    step = found.step if found else 0
    assert (state["w"] == value(step)).all(), f"wrong bytes at step {step}"
    return step


def save(step, level):
    state["w"][:] = value(step)
    ckpt.save(step, state).wait(level, 60)


def fail():
    """The exception that leaves a `with` block in which training has failed."""
    try:
        with ckpt:
            raise ValueError("a bad batch")
    except Exception as error:
        return repr(error)


if "NO_GROUP" not in os.environ:
    dist.init_process_group("gloo")
for line in sys.stdin:
    try:
        print(json.dumps({"value": eval(line)}), flush=True)
    except tierkeep.TierkeepError as error:
        print(json.dumps({"error": str(error)}), flush=True)
