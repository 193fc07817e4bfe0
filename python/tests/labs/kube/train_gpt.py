"""Trains a tiny GPT-2 under FSDP2, saves step 3, prints a digest of the weights and stays alive."""

from __future__ import annotations

import hashlib
import signal

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import GPT2Config, GPT2LMHeadModel

import tierkeep
import tierkeep.torch

CONFIG = GPT2Config(n_layer=2, n_head=2, n_embd=16, n_positions=32)


def digest(weights: dict[str, torch.Tensor]) -> str:
    data = b"".join(weights[name].numpy().tobytes() for name in sorted(weights))
    return hashlib.sha256(data).hexdigest()


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    model = GPT2LMHeadModel(CONFIG)
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters())
    state = tierkeep.torch.training_state(model, optimizer)
    ckpt = tierkeep.Checkpointer("/runs/gpt")
    ckpt.restore(state)
    for _ in range(3):
        tokens = torch.randint(100, (2, 16))
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
    ckpt.save(3, state).wait("peer").wait("disk")
    weights = {name: tensor.full_tensor() for name, tensor in model.state_dict().items()}
    print(f"saved weights {digest(weights)}", flush=True)
    signal.pause()


if __name__ == "__main__":
    main()
