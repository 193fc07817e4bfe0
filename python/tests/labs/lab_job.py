"""Ranks of a real torch.distributed (gloo) job, on one node of a lab.

One process a node has torch imported and forks a rank whenever a line of JSON on its input asks
for one: a job that is started hundreds of times would else spend its time on imports. What a rank
has to say is a line of JSON on the output. An empty wish is answered with "ready".

The training is exact: integers are summed over the ranks, so that the state after each step is a
function of the step, the rank and the world, whoever computes it (`expected`).
"""

from __future__ import annotations

import datetime
import gc
import itertools
import json
import os
import signal
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

# Numbers of a rank's largest tensor: more than one chunk of 4 MiB.
NUMBERS = 700_000


class State:
    """What a rank trains."""

    def __init__(self, rank: int, numbers: int = NUMBERS) -> None:
        self.weights = np.arange(numbers, dtype=np.int64) * (rank + 1)
        self.momentum = np.zeros(numbers // 10, dtype=np.int64)

    def own(self) -> int:
        """What this rank adds to the sum."""
        return int(self.weights[:64].sum() & 0xFFFF)

    def train(self, step: int, total: int) -> None:
        """One step, in place."""
        self.momentum += total + step
        self.weights *= 3
        self.weights += self.momentum[0] ^ step

    def crc(self) -> int:
        return zlib.crc32(self.momentum.tobytes(), zlib.crc32(self.weights.tobytes()))


def checksums(world: int, numbers: int) -> Iterator[list[int]]:
    """The checksum of every rank's state after 0, 1, ... steps."""
    ranks = [State(rank, numbers) for rank in range(world)]
    for step in itertools.count(1):
        yield [state.crc() for state in ranks]
        total = sum(state.own() for state in ranks)
        for state in ranks:
            state.train(step, total)


def expected(world: int, steps: int, numbers: int = NUMBERS) -> list[list[int]]:
    """The `checksums` up to a step."""
    return list(itertools.islice(checksums(world, numbers), steps + 1))


def send_report(**words: Any) -> None:
    os.write(1, (json.dumps(words) + "\n").encode())


def join(options: dict[str, Any]) -> None:
    """Joins the process group."""
    import torch
    import torch.distributed as dist

    rank, world = options["rank"], options["world"]
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo",
        init_method=f"tcp://{options['master']}",
        rank=rank,
        world_size=world,
        timeout=datetime.timedelta(seconds=300),
    )


def opened(options: dict[str, Any]) -> Any:
    """The process group, and the handle."""
    import tierkeep

    join(options)
    return tierkeep.Checkpointer(
        options["destination"],
        agent=options["agent"],
        replicas=options["replicas"],
        redundancy=options.get("redundancy"),
        **options.get("bucket", {}),
        disk_every=options.get("disk_every", 5) if options.get("has_disk", True) else None,
        timeouts_s={"attempt_wait_s": 60, "peer_wait_s": options.get("peer_wait_s", 60)},
    )


def train(options: dict[str, Any]) -> None:
    """A rank's life."""
    import torch
    import torch.distributed as dist

    ckpt, rank = opened(options), options["rank"]
    state = State(rank, options.get("numbers", NUMBERS))
    tensors = {
        "weights": torch.from_numpy(state.weights),
        "momentum": torch.from_numpy(state.momentum),
    }
    found = ckpt.restore(tensors)
    step = found.step if found else 0
    send_report(event="resumed", rank=rank, step=step, crc=state.crc(), tier=found and found.tier)
    waiting: list[Any] = []
    last = step + options["more_steps"] if "more_steps" in options else options["steps"]
    while step < last:
        time.sleep(options.get("step_s", 0))
        total = torch.tensor([state.own()], dtype=torch.int64)
        dist.all_reduce(total)
        step += 1
        state.train(step, int(total.item()))
        waiting.append(ckpt.save(step, tensors))
        if options.get("wait"):
            waiting[-1].wait("peer", 60)
        for save in list(waiting):
            progress = save.progress()
            if progress.peer:
                send_report(event="peer", rank=rank, step=save.step)
            if progress.object:
                send_report(event="object", rank=rank, step=save.step)
            if progress.done:
                send_report(
                    event="saved", rank=rank, step=save.step, peer=progress.peer, why=progress.error
                )
                waiting.remove(save)
    ckpt.wait_all("peer", 60)
    send_report(event="end", rank=rank, step=step, crc=state.crc())
    ckpt.close()


def train_cut(options: dict[str, Any]) -> None:
    """The life of a rank whose one tensor is cut over all ranks: its numbers are a function of the
    step. `crc` is 1 where all of them are what they should be, on all ranks together.
    """
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor

    ckpt = opened(options)
    mesh = init_device_mesh("cpu", (options["world"],))

    def full(step: int) -> torch.Tensor:
        return torch.arange(options["numbers"], dtype=torch.int64) * 31 + step

    def made(step: int) -> DTensor:
        return distribute_tensor(full(step), mesh, [Shard(0)], src_data_rank=None)

    live = made(0)
    found = ckpt.restore({"whole": live})
    step, rank = found.step if found else 0, options["rank"]
    same = torch.equal(live.full_tensor(), full(step))
    send_report(event="resumed", rank=rank, step=step, crc=int(same), tier=found and found.tier)
    while step < options["steps"]:
        step += 1
        ckpt.save(step, {"whole": made(step)}).wait("peer", 60)
        send_report(event="peer", rank=rank, step=step)
    send_report(event="end", rank=rank, step=step, crc=1)
    ckpt.close()


def serve(rank: Callable[[dict[str, Any]], None]) -> None:
    """Forks a process for each wish, which calls `rank`."""
    import torch  # noqa: F401  (imported once, for all ranks that are forked)

    import tierkeep  # noqa: F401

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Nobody asks how a rank ended.
    gc.freeze()  # Or a collection in a rank copies every page that the imports have filled.
    send_report(event="ready")
    for line in sys.stdin:
        options = json.loads(line)
        if not options:
            send_report(event="ready")
            continue
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            sys.stdin.close()
            try:
                rank(options)
            except BaseException as e:
                send_report(event="failed", rank=options["rank"], why=f"{type(e).__name__}: {e}")
                os._exit(1)
            os._exit(0)
        send_report(event="started", rank=options["rank"], pid=pid)


if __name__ == "__main__":
    serve(lambda options: (train_cut if options.get("cut") else train)(options))
