"""Checksums of all bytes of many tensors, computed on their devices with one wait for each device.

The bytes form rows of 32-bit words. Each word is multiplied by a pseudo-random odd number for its
column and by one for its row, and the products are added modulo 2^64. The CPU has faster code for
the similar sums of `_shard_sums`, whose factors a device would have to fetch for each tensor.
"""

from __future__ import annotations

import functools
import hashlib
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from tierkeep._state.torch import _shard_sums, _tensors

_COLUMNS = 1024
#: Rows that are summed at a time. Each takes 8 KiB of temporary memory.
_DEVICE_ROWS = 4096


def checksums(tensors: Mapping[str, Any]) -> dict[str, str]:
    """For each name, a checksum of that name and of its tensor's bytes."""
    torch = sys.modules["torch"]
    hashes = {name: hashlib.blake2b(name.encode(), digest_size=12) for name in tensors}
    on_cpu = {name: tensor for name, tensor in tensors.items() if tensor.is_cpu}
    for name, total in zip(on_cpu, _shard_sums.of_words([*on_cpu.values()]), strict=True):
        hashes[name].update(str(total).encode())
    for device in {tensor.device for tensor in tensors.values() if not tensor.is_cpu}:
        factors = torch.frombuffer(_random_bytes(), dtype=torch.int64).bitwise_or(1).to(device)
        sums = [
            (name, _sum(block, factors))
            for name, tensor in tensors.items()
            if tensor.device == device
            for block in _blocks(tensor)
        ]
        totals = torch.stack([total for _, total in sums]).cpu().tolist()
        for (name, _), total in zip(sums, totals, strict=True):
            hashes[name].update(total.to_bytes(8, "little", signed=True))
    return {name: one.hexdigest() for name, one in hashes.items()}


def _blocks(tensor: Any) -> Iterator[Any]:
    """The tensor's bytes as matrices of integers."""
    torch = sys.modules["torch"]
    data = _tensors.aligned_bytes(tensor, 4)
    end = len(data) - len(data) % (4 * _COLUMNS)
    if end:
        rows = data[:end].view(torch.int32).view(-1, _COLUMNS)
        yield from rows.split(_DEVICE_ROWS)
    if end < len(data):
        yield data[end:].view(-1, 1)


def _sum(block: Any, factors: Any) -> Any:
    rows, columns = block.shape
    return block.long().mul_(factors[:columns]).sum(1).mul_(factors[-rows:]).sum()


@functools.cache
def _random_bytes() -> bytearray:
    return bytearray(hashlib.shake_128(b"factors").digest(8 * (_COLUMNS + _DEVICE_ROWS)))
