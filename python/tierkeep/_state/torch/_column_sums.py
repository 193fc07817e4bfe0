"""Sums of all bytes of a tensor, which a device computes at the speed of its memory. They show a
write that torch does not count, as through `.data`, and are never stored.
"""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._state.torch import _tensors

#: A prime, so that rows that change places land in other sums.
_SUMS = 509
#: A CPU prefetches about this many rows at once. Summing more in one pass takes twice as long.
_BLOCK_ROWS = 16


def parts(tensor: Any) -> list[Any]:
    """The sums as bytes, and the bytes after the last complete row. Waits for no device."""
    torch = sys.modules["torch"]
    data = _tensors.aligned_bytes(tensor, 8)
    end = len(data) - len(data) % (8 * _SUMS)
    if not end:
        return [data]
    return [_sum(data[:end].view(torch.int64).view(-1, _SUMS)).view(torch.uint8), data[end:]]


def _sum(rows: Any) -> Any:
    """`rows.sum(0)`, with at most 4 MiB of partial sums."""
    if not rows.is_cpu or len(rows) < 4 * _BLOCK_ROWS:
        return rows.sum(0)
    odd = len(rows) % _BLOCK_ROWS
    blocks = rows[odd:].view(-1, _BLOCK_ROWS, _SUMS)
    return sum((part.sum(1).sum(0) for part in blocks.split(1024)), rows[:odd].sum(0))
