"""A loop that NVIDIA's resiliency extension restarts in process (docs/guides/failures.md).

    torchrun --nproc-per-node=2 train.py RUN

With FAIL_AT=N, rank 1 raises an exception once, in step N.
"""

import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from nvidia_resiliency_ext import inprocess
from torch.nn.parallel import DistributedDataParallel

import tierkeep


# torchrun's store has MASTER_PORT, so the wrapper needs another port. It finds the parameter
# `call_wrapper` by its type, so this file must not use `from __future__ import annotations`.
@inprocess.Wrapper(store_kwargs={"port": int(os.environ["MASTER_PORT"]) + 1})
def train(run: str, call_wrapper: inprocess.CallWrapper = None) -> None:
    # Each restart needs a new process group, a new state and a new Checkpointer.
    store = dist.PrefixStore(f"start-{call_wrapper.iteration}", call_wrapper.base_store)
    rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    # NVRx can interrupt only NCCL's collectives. Those of gloo have to time out.
    timeout = timedelta(seconds=15)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world_size, timeout=timeout)
    torch.manual_seed(rank)
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.AdamW(model.parameters())
    with tierkeep.Checkpointer(run, every=5) as ckpt:
        for step in ckpt.loop({"model": model, "optimizer": optimizer}, 30):
            if rank == 1 and os.environ.get("FAIL_AT") == str(step):
                del os.environ["FAIL_AT"]
                raise RuntimeError("this rank fails once")
            loss = model(torch.randn(8, 64)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    if rank == 0:
        print(f"sum of the weights: {model.module.weight.sum().item():.9f}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    train(sys.argv[1])
