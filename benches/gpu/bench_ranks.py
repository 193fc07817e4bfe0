"""One rank of the benchmark for several GPUs: `python bench_ranks.py DDP|FSDP2 GB`.

Each time is that of the slowest rank. GB is the size of the unsharded state.
"""

from __future__ import annotations

import itertools
import os
import shutil
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from llama import seconds
from torch import nn
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.fsdp import fully_shard
from worker import IS_SIMULATED, emit

import tierkeep

WIDTH, WARM, ROUNDS = (64, 1, 1) if IS_SIMULATED else (4096, 3, 5)


def slowest(work: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    dist.barrier()
    took = torch.tensor([seconds(work)], device="cuda")
    dist.all_reduce(took, dist.ReduceOp.MAX)
    return float(took)


def measure(after: Callable[[], object] = lambda: None, **works: Callable[[], object]) -> None:
    times: dict[str, list[float]] = {name: [] for name in works}
    for _, name in itertools.product(range(WARM + ROUNDS), works):
        times[name].append(slowest(works[name]))
        after()
    emit(**{name: values[WARM:] for name, values in times.items()})


def build(wrapper: str, gigabytes: float) -> tuple[dict[str, Any], Callable[[], None]]:
    """Returns a state with AdamW's moments, and a function that trains one step."""
    torch.manual_seed(0)
    layers = max(2, round(gigabytes * 1e9 / (12 * WIDTH**2)))
    model: Any = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, device="cuda") for _ in range(layers)))
    if wrapper == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        mesh = dist.init_device_mesh("cuda", (dist.get_world_size(),))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())
    batch = torch.ones(WIDTH, WIDTH, device="cuda")

    def train() -> None:
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    train()
    return {"model": model, "optimizer": optimizer}, train


def with_tierkeep(capture: Any, state: dict[str, Any], train: Callable[[], None]) -> None:
    steps, ram = itertools.count(1), f"{os.environ['TIERKEEP_RAM_DIR']}-{capture}"
    run = os.path.abspath(capture)
    with tierkeep.Checkpointer(run, capture=capture, ram_dir=ram, disk_every=10**9) as ckpt:
        ckpt.restore(state)
        ckpt.guard(state["optimizer"])

        def save() -> None:
            ckpt.save(next(steps), state)

        works = {f"{capture}_save_s": save, f"{capture}_save_and_step_s": lambda: (save(), train())}
        measure(lambda: ckpt.wait_all("ram"), **works)
        if capture == "now":
            measure(restore_s=lambda: ckpt.restore(state))
    dist.barrier()
    shutil.rmtree(ram, ignore_errors=True)


def main(wrapper: str, gigabytes: str) -> None:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gloo" if IS_SIMULATED else "nccl")
    state, train = build(wrapper, float(gigabytes))
    stager = DefaultStager(StagingOptions(not IS_SIMULATED, False, False, not IS_SIMULATED))

    def stage() -> None:
        stager.stage({name: one.state_dict() for name, one in state.items()})

    measure(step_s=train, dcp_stager_s=stage)
    stager.close()
    for capture in ("now", "overlap"):
        with_tierkeep(capture, state, train)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
