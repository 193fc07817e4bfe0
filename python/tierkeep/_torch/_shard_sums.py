"""A checksum of a tensor that does not depend on its sharding. Each rank reads only its own part.

The bits of each element are multiplied by one pseudo-random odd number for each of its coordinates,
and all products are added modulo 2^64. So the sums of the parts add up to that of the tensor.
Checkpoints store a hash of these sums: the numbers must never change.
"""

from __future__ import annotations

import functools
import hashlib
import math
import sys
from typing import Any

from tierkeep._state import _sharded, _types

# Elements that are summed at a time. Each takes 8 bytes of temporary memory.
_BLOCK_ELEMENTS = 1 << 22


def is_sharded(tensor: Any) -> bool:
    """Whether `tensor` is a DTensor of which each rank holds at most one plain box."""
    return (
        type(getattr(tensor, "_local_tensor", None)) in _types.plain_tensor_types()
        and tensor.device_mesh.get_coordinate() is not None
        and not any(placement.is_partial() for placement in tensor.placements)
    )


def summarize(tensor: Any, step: int | None) -> tuple[int, Any]:
    """The checksum, and every `step`-th element as float32. All ranks of a DTensor must call it."""
    torch, shape = sys.modules["torch"], tuple(tensor.shape) or (1,)
    sharded = _sharded.look(tensor)
    boxes = [box[:2] for box in sharded.boxes] if sharded else [((0,) * len(shape), tensor)]
    indices = torch.arange(0, tensor.numel() if step else 0, step or 1, device="cpu")
    totals = torch.zeros(1 + len(indices), dtype=torch.int64, device="cpu")
    for offset, local in boxes if tensor.numel() else ():
        box, start = torch.atleast_1d(local.detach()), offset or (0,)
        totals[0] += _sum(box, start).cpu()
        if step:
            at = [indices // math.prod(shape[d + 1 :]) % n - start[d] for d, n in enumerate(shape)]
            is_here = torch.stack([(i >= 0) & (i < box.shape[d]) for d, i in enumerate(at)]).all(0)
            values = box[tuple(i[is_here] for i in at)].cpu().float()
            totals[1:][is_here] = values.view(torch.int32).long()
    for dim, placement in enumerate(tensor.placements if sharded else ()):
        if not placement.is_replicate():
            # The current device may be another rank's. An offloaded shard is on the CPU.
            kind, own = tensor.device_mesh.device_type, tensor.to_local().device
            totals = totals.to(own if own.type == kind else kind)
            torch.distributed.all_reduce(totals, group=tensor.device_mesh.get_group(dim))
    return int(totals[0]), totals[1:].cpu().int().view(torch.float32)


def _sum(box: Any, offset: tuple[int, ...]) -> Any:
    torch = sys.modules["torch"]
    if box.numel() > _BLOCK_ELEMENTS:
        dim = next(dim for dim, length in enumerate(box.shape) if length > 1)
        first, second = box.chunk(2, dim)
        middle = (*offset[:dim], offset[dim] + first.shape[dim], *offset[dim + 1 :])
        return _sum(first, offset) + _sum(second, middle)
    # Words have at most 32 bits, because two flipped top bits of 64 would cancel each other.
    word = {1: torch.uint8, 2: torch.int16}.get(box.element_size(), torch.int32)
    sums = box.unsqueeze(-1).view(word).squeeze(-1).long()
    for dim in reversed(range(sums.ndim)):
        sums = sums.mul_(_factors(dim, (*offset, 0)[dim], sums.shape[dim]).to(box.device)).sum(-1)
    return sums


def _factors(dim: int, start: int, count: int) -> Any:
    """The factors for `count` coordinates of a dimension."""
    torch, pages = sys.modules["torch"], range(start // 1024, (start + count - 1) // 1024 + 1)
    data = bytearray().join(_page(dim, page) for page in pages)
    return torch.frombuffer(data, dtype=torch.int64)[start % 1024 :][:count] | 1


@functools.lru_cache(maxsize=256)
def _page(dim: int, page: int) -> bytes:
    return hashlib.shake_128(f"{dim} {page}".encode()).digest(8 * 1024)
