"""One rank's shard of the state, whose bytes depend only on the rank and the step."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

TENSORS = 16
NUMBERS_PER_PAGE = 1024

State = dict[str, torch.Tensor]


def state_at(step: int, mb: int) -> State:
    generator = torch.Generator().manual_seed(dist.get_rank())
    numbers = mb * 10**6 // 4 // TENSORS
    state = {f"w{n}": torch.rand(numbers, generator=generator) for n in range(TENSORS)}
    advance(state, step)
    return state


def advance(state: State, step: int) -> None:
    """Changes every page, which takes little CPU time and still reveals a mix of two steps."""
    for tensor in state.values():
        tensor[::NUMBERS_PER_PAGE] = step


def copy_into(state: State, source: State) -> None:
    for name, tensor in state.items():
        tensor.copy_(source[name])


def as_dtensors(state: State) -> State:
    """Views of the same memory, as under FSDP."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    return {name: DTensor.from_local(tensor, mesh, [Shard(0)]) for name, tensor in state.items()}
