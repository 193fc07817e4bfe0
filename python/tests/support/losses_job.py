"""One rank of several jobs at once, one job for each set-up. Prints one line of JSON.

    python losses_job.py save|resume '{"name": {"destination": ..., ...}, ...}'

After `save` it stays alive, so that nothing is closed before the loss.
"""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np

import tierkeep

#: The newest step that each tier gets.
IN_BUCKET, ON_DISK, IN_RAM = 4, 6, 7
RANK = int(os.environ.get("RANK", "0"))
OPEN = []


def weights(step):
    return np.arange(10_000) * step + RANK


def save(options):
    OPEN.append(ckpt := tierkeep.Checkpointer(**options))
    assert ckpt.restore({"weights": weights(0)}) is None
    for step in range(1, IN_RAM + 1):
        saved = ckpt.save(step, {"weights": weights(step)})
        for level, applies in {
            "ram": True,
            "peer": options.get("replicas") != 0,
            "disk": step % options["disk_every"] == 0,
            "object": step == options.get("object_every"),
        }.items():
            if applies:
                saved.wait(level, 60)
    return step


def resume(options):
    """The step that the job resumes from, or its error."""
    state = {"weights": weights(0)}
    try:
        OPEN.append(ckpt := tierkeep.Checkpointer(**options))
        found = ckpt.restore(state)
    except tierkeep.TierkeepError as error:
        return str(error)
    step = found.step if found else 0
    assert (state["weights"] == weights(step)).all()
    return step


if __name__ == "__main__":
    action, jobs = {"save": save, "resume": resume}[sys.argv[1]], json.loads(sys.argv[2])
    with ThreadPoolExecutor(len(jobs)) as pool:
        results = dict(zip(jobs, pool.map(action, jobs.values()), strict=True))
    print(json.dumps(results), flush=True)
    signal.pause()
