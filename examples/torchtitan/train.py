"""torchtitan's own CheckpointManager, optimizers and schedulers, with a tiny model on CPUs.

Nothing here imports tierkeep: the folder's URL is all that changes.

    torchrun --nproc-per-node 2 train.py tierkeep:///tmp/titan --kill-at 7
    torchrun --nproc-per-node 2 train.py tierkeep:///tmp/titan
"""

from __future__ import annotations

import argparse
import os
import signal
from importlib.metadata import version
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torchtitan.components.checkpointer import CheckpointManager

STEPS, WIDTH, BATCH, LAYERS = 12, 16, 8, 2


class Progress:
    """The step, as torchtitan's Trainer saves it."""

    step = 0

    def state_dict(self) -> dict[str, int]:
        return {"step": self.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.step = state["step"]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", help="torchtitan's checkpoint folder")
    parser.add_argument("--parallel", choices=["fsdp", "tensor", "pipeline"], default="fsdp")
    parser.add_argument("--async-mode", default="disabled", help="as in torchtitan")
    parser.add_argument("--seed", type=int, default=0, help="of the first weights")
    parser.add_argument("--create-seed-checkpoint", action="store_true", help="on one rank")
    parser.add_argument("--kill-at", type=int, help="SIGKILL after this step")
    return parser.parse_args()


def model_part(parallel: str, seed: int) -> nn.ModuleDict:
    """This rank's part of the model. A layer has the same name however the model is divided."""
    torch.manual_seed(seed)
    layers = nn.ModuleDict(
        (f"layer{index}", nn.Sequential(nn.Linear(WIDTH, 32), nn.Tanh(), nn.Linear(32, WIDTH)))
        for index in range(LAYERS)
    )
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for index, (name, layer) in enumerate(list(layers.items())):
        if parallel == "fsdp":
            fully_shard(layer, mesh=mesh)
        elif parallel == "tensor":
            parallelize_module(layer, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
        elif index != dist.get_rank():
            del layers[name]
    return layers


def backward(layers: nn.ModuleDict, rows: torch.Tensor, parallel: str) -> float | None:
    """Computes the gradients. Returns the loss, except on the first stage of a pipeline."""
    is_first, is_last = (parallel == "pipeline" and dist.get_rank() == rank for rank in (0, 1))
    hidden = first = rows.clone()
    if is_last:
        dist.recv(first, 0)
        first.requires_grad_()
    for layer in layers.values():
        hidden = layer(hidden)
    if is_first:
        gradient = torch.empty_like(rows)
        dist.send(hidden.detach(), 1)
        dist.recv(gradient, 1)
        hidden.backward(gradient)
        return None
    loss = nn.functional.mse_loss(hidden, rows.flip(1))
    loss.backward()
    if is_last:
        dist.send(first.grad, 0)
    return loss.item()


def components(layers: nn.ModuleDict, progress: Progress, **config: Any) -> tuple[Any, Any, Any]:
    """Optimizers, schedulers and the checkpoint manager, as torchtitan's Trainer builds them."""
    if version("torchtitan").startswith("0.3."):
        from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw

        optimizer = default_adamw(lr=0.01)
        optimizer.implementation, config["enable"] = "for-loop", True
        more = {"dataloader": None, "states": {"train_state": progress}}
    else:
        from torchtitan.components.optim import AdamW, LRSchedulersContainer, OptimizersContainer

        adamw = AdamW.Config(pattern=".*", lr=0.01, fused=False, foreach=False)
        optimizer = OptimizersContainer.Config(optimizers=[adamw])
        more = {"ema": None, "extra_states": {"train_state": progress}}
    optimizers = optimizer.build(model_parts=[layers])
    warm_up = LRSchedulersContainer.Config(warmup_steps=3)
    schedulers = warm_up.build(optimizers=optimizers, training_steps=STEPS)
    manager = CheckpointManager.Config(interval=2, keep_latest_k=4, **config).build(
        model_parts=[layers],
        optimizers=optimizers,
        lr_schedulers=schedulers,
        sd_adapter=None,
        **more,
    )
    return optimizers, schedulers, manager


def main() -> None:
    args = arguments()
    dist.init_process_group("gloo")
    layers, progress = model_part(args.parallel, args.seed), Progress()
    optimizers, schedulers, manager = components(
        layers, progress, folder=args.folder, async_mode=args.async_mode
    )
    if args.create_seed_checkpoint:
        manager.save(0, last_step=True)
    else:
        manager.load()
    while progress.step < STEPS and not args.create_seed_checkpoint:
        progress.step += 1
        rows = torch.randn(BATCH, WIDTH, generator=torch.Generator().manual_seed(progress.step))
        optimizers.zero_grad()
        loss = backward(layers, rows, args.parallel)
        optimizers.step()
        schedulers.step()
        if dist.get_rank() == dist.get_world_size() - 1:
            print(f"step {progress.step} loss {loss!r}", flush=True)
        manager.save(progress.step, last_step=progress.step == STEPS)
        if progress.step == args.kill_at:
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
    manager.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
