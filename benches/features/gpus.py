"""What saves and restores cost under DDP and FSDP2, beside PyTorch's stager for `dcp.async_save`.

    torchrun --standalone --nproc-per-node 8 benches/features/gpus.py [--gib 10] [--rounds 7]

Each time is that of the slowest rank, and the median of the rounds. `--gib` is the size of the
whole state, of which FSDP2 gives each rank a part. The folder /dev/shm needs room for three states.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.fsdp import fully_shard

import tierkeep

Works = dict[str, Callable[[], object]]


def slowest(work: Callable[[], object]) -> float:
    torch.cuda.synchronize()
    dist.barrier()
    begun = time.perf_counter()
    work()
    torch.cuda.current_stream().synchronize()
    seconds = torch.tensor([time.perf_counter() - begun], device="cuda")
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    return float(seconds)


def build(wrapper: str, width: int, gib: float) -> tuple[dict[str, Any], Callable[[], None]]:
    """A state with AdamW's moments, and a function that trains one step."""
    torch.manual_seed(0)
    layers = max(2, round(gib * 2**30 / (12 * width * width)))
    model: Any = nn.Sequential(*(nn.Linear(width, width, device="cuda") for _ in range(layers)))
    if wrapper == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        mesh = dist.init_device_mesh("cuda", (dist.get_world_size(),))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    optimizer, batch = (
        torch.optim.AdamW(model.parameters()),
        torch.ones(width, width, device="cuda"),
    )

    def train() -> None:
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    train()
    return {"model": model, "optim": optimizer}, train


def measure(wrapper: str, folder: str, args: argparse.Namespace) -> Iterator[tuple[str, float]]:
    state, train = build(wrapper, args.width, args.gib)
    steps = itertools.count(1)

    def medians(works: Works, after: Callable[[], object]) -> Iterator[tuple[str, float]]:
        times: dict[str, list[float]] = {name: [] for name in works}
        for _, (name, work) in itertools.product(range(3 + args.rounds), works.items()):
            times[name].append(slowest(work))
            after()
        return ((name, statistics.median(all[3:])) for name, all in times.items())

    stager = DefaultStager(StagingOptions(args.pin, False, False, args.pin))

    def stage() -> None:
        stager.stage({name: one.state_dict() for name, one in state.items()})

    yield from medians({"a step": train, "DCP's stager": stage}, lambda: None)
    stager.close()
    for capture in ("now", "overlap"):
        with tierkeep.Checkpointer(
            f"{folder}/{capture}", capture=capture, disk_every=10**9
        ) as ckpt:
            ckpt.restore(state)
            ckpt.guard(state["optim"])

            def save(ckpt: Any = ckpt) -> None:
                ckpt.save(next(steps), state)

            both = {"a save": save, "a save and a step": lambda save=save: (save(), train())}
            named: Works = {f'{name}, capture="{capture}"': work for name, work in both.items()}
            yield from medians(named, lambda ckpt=ckpt: ckpt.wait_all("ram"))
            if capture == "now":
                restore: Works = {"a restore from RAM": lambda ckpt=ckpt: ckpt.restore(state)}
                yield from medians(restore, lambda: None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=float, default=10)
    parser.add_argument("--width", type=int, default=4096)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", choices=["DDP", "FSDP2"])
    parser.add_argument("--pin", action=argparse.BooleanOptionalAction, default=True, help="of DCP")
    parser.add_argument("--backend", default="nccl")
    args = parser.parse_args()
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group(args.backend)
    with tempfile.TemporaryDirectory() as own, tempfile.TemporaryDirectory(dir="/dev/shm") as ram:
        dist.broadcast_object_list(folders := [own, ram])
        os.environ["TIERKEEP_RAM_DIR"] = folders[1]
        if dist.get_rank() == 0:
            name = torch.cuda.get_device_properties(device).name
            print(f"{dist.get_world_size()} x {name}, torch {torch.__version__}, {args.gib} GiB")
        for wrapper in [args.only] if args.only else ["DDP", "FSDP2"]:
            for what, seconds in measure(wrapper, f"{folders[0]}/{wrapper}", args):
                if dist.get_rank() == 0:
                    print(f"| {wrapper} | {what} | {1e3 * seconds:.1f} ms |", flush=True)
        dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
