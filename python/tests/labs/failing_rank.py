"""A rank under torchrun that fails as ranks on accelerators do. `failing_job.py` starts it.

NCCL does not notice a dead rank, so the others wait in their collective until it times out. gloo
would notice, so a child keeps a failed rank's connections open.
"""

import datetime
import json
import os
import resource
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder = Path(sys.argv[1])
spec = json.loads((folder / "spec.json").read_text())
rank = int(os.environ["RANK"])


def record(kind, step, **more):
    event = {"kind": kind, "step": step, "rank": rank, "at": time.monotonic(), **more}
    with (folder / "events").open("a") as file:
        file.write(json.dumps(event) + "\n")


def keep_connections_open():
    if os.fork() == 0:
        os.setsid()
        os.closerange(0, 3)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(100)
        os._exit(0)


def fail_if_asked(step):
    request = folder / f"fail-{rank}"
    if not request.exists():
        return
    how = request.read_text()
    request.unlink()
    if how != "hang":
        keep_connections_open()
    record("failed", step)
    if how == "exception":
        raise MemoryError("the device is out of memory")
    if how == "abort":  # As NCCL's watchdog and JAX's coordination client do.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()
    if how == "hang":
        time.sleep(3600)
    os.kill(os.getpid(), signal.SIGKILL)


def train(step):
    time.sleep(spec["step_s"])
    fail_if_asked(step)
    dist.all_reduce(torch.zeros(1))
    state["w"][::1024] = step * (rank + 1)
    record("trained", step)


def check_start(step, tier):
    record(
        "started", step, tier=tier, is_right=bool((state["w"][::1024] == step * (rank + 1)).all())
    )


def train_with_tierkeep():
    import tierkeep

    with tierkeep.Checkpointer(spec["run"], **spec["options"]) as ckpt:
        loop = ckpt.loop(state, spec["total"])
        check_start(loop.start, loop.restored and loop.restored.tier)
        for step in loop:
            train(step)


def train_without_checkpoints():
    check_start(0, None)
    for step in range(1, spec["total"] + 1):
        train(step)


dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=100))
state = {"w": torch.zeros(int(spec["rank_mb"] * 10**6) // 4)}
if spec["run"] is None:
    train_without_checkpoints()
else:
    train_with_tierkeep()
