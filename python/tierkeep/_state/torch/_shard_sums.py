"""A checksum of a tensor that does not depend on its sharding. Each rank reads only its own part.

The bits of each element are multiplied by one pseudo-random odd number for each of its coordinates,
and all products are added modulo 2^64. So the sums of the parts add up to that of the tensor.
Checkpoints store a hash of these sums: the numbers must never change. Unsharded tensors use
`_device.sums`, because for a single column, such as a packed 4-bit weight, these factors are larger
than the tensor.
"""

from __future__ import annotations

import array
import math
import sys
import zlib
from collections.abc import Callable
from typing import Any

from tierkeep._cluster.ranks import group
from tierkeep._device.sums import factor_bytes
from tierkeep._state import _sharded, _types

# Elements that are summed at a time. Each takes 8 bytes of temporary memory.
_BLOCK_ELEMENTS = 1 << 22
# Tensors in one exchange. A value in torch's store can have 8 MiB.
_BATCH = 128


def is_sharded(tensor: Any) -> bool:
    """Whether `tensor` is a part of ZeRO 3, or a DTensor with at most one plain box per rank."""
    return hasattr(tensor, "holders") or (
        type(getattr(tensor, "_local_tensor", None)) in _types.plain_tensor_types()
        and tensor.device_mesh.get_coordinate() is not None
        and not any(placement.is_partial() for placement in tensor.placements)
    )


def boxes_of(tensor: Any) -> list[tuple[tuple[int, ...], Any]]:
    """The offset and the elements of each part that this rank holds, with one dimension or more."""
    sharded, torch = _sharded.look(tensor), sys.modules["torch"]
    boxes = [box[:2] for box in sharded.boxes] if sharded else [((0,) * tensor.ndim, tensor)]
    return [(at or (0,), torch.atleast_1d(box.detach())) for at, box in boxes if box.numel()]


def holders(tensor: Any) -> tuple[int, ...]:
    """The ranks that together with this one hold each element once. Empty for a plain tensor."""
    if not is_sharded(tensor):
        return ()
    if hasattr(tensor, "holders"):
        return tuple(tensor.holders())
    places = zip(tensor.placements, tensor.device_mesh.get_coordinate(), strict=True)
    index = tuple(at if placement.is_replicate() else slice(None) for placement, at in places)
    return tuple(sorted(tensor.device_mesh.mesh[index].flatten().tolist()))


def merged(
    parts: dict[str, tuple[tuple[int, ...], Any]], merge: Callable[[Any], Any]
) -> dict[str, Any]:
    """Takes the `holders` and this rank's result for each tensor. Returns `merge` of the results
    of all its holders, which must call this too.
    """

    def merge_each(rows: list[Any]) -> list[Any]:
        return [merge(column) for column in zip(*rows, strict=True)]

    results: dict[str, Any] = {}
    for ranks in sorted({ranks for ranks, _ in parts.values()}):
        names = sorted(name for name in parts if parts[name][0] == ranks)
        for first in range(0, len(names), _BATCH):
            batch = names[first : first + _BATCH]
            own = [parts[name][1] for name in batch]
            values = group.merged(ranks, own, merge_each)
            results.update(zip(batch, values, strict=True))
    return results


def summarize(tensor: Any, step: int | None) -> tuple[int, list[int], list[int]]:
    """This rank's part of the checksum, and of every `step`-th element: their numbers, and their
    bits as float32.
    """
    torch, shape = sys.modules["torch"], tuple(tensor.shape) or (1,)
    total, numbers, bits = 0, [], []
    for start, box in boxes_of(tensor):
        total += int(_sum(box, start))
        if step:
            indices = torch.arange(0, tensor.numel(), step, device="cpu")
            at = [indices // math.prod(shape[d + 1 :]) % n - start[d] for d, n in enumerate(shape)]
            is_here = torch.stack([(i >= 0) & (i < box.shape[d]) for d, i in enumerate(at)]).all(0)
            numbers += (indices[is_here] // step).tolist()
            bits += box[tuple(i[is_here] for i in at)].cpu().float().view(torch.int32).tolist()
    return total, numbers, bits


def add_up(summaries: Any) -> tuple[int, int]:
    """The checksum of a tensor as an int64, and the CRC of its sampled elements."""
    total = (sum(total for total, _, _ in summaries) + 2**63) % 2**64 - 2**63
    samples = sorted(row for _, *columns in summaries for row in zip(*columns, strict=True))
    return total, zlib.crc32(array.array("i", [bits for _, bits in samples]))


def _sum(box: Any, offset: tuple[int, ...]) -> Any:
    torch = sys.modules["torch"]
    # A CPU is faster with blocks that stay in its cache.
    if box.numel() > (_BLOCK_ELEMENTS // 16 if box.is_cpu else _BLOCK_ELEMENTS):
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
    torch = sys.modules["torch"]
    return torch.frombuffer(bytearray(factor_bytes(dim, start, count)), dtype=torch.int64) | 1
