"""Proves that the device tensors which are copied during training arrive as they were at the save.

The caller's stream sums all their bytes before it continues. After the copy, the slot must give the
same sums. So a write is found whether or not torch counts it, and so is a wrong copy.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from tierkeep._state.device import _pinning
from tierkeep._state.torch import _column_sums


class Proof:
    """The sums of the rows at `indices`, whose tensors are on one device."""

    def __init__(self, rows: Sequence[Any], indices: list[int]) -> None:
        self._indices = indices
        self._ranges: list[tuple[int, int]] = [rows[index][1:3] for index in indices]
        self._taken: Any = None

    def take(self, rows: Sequence[Any]) -> None:
        """Queues the sums on the current stream."""
        parts = [part for index in self._indices for part in _column_sums.parts(rows[index][0])]
        sums = sys.modules["torch"].cat(parts)
        if self._taken is None:
            self._taken = _pinning.buffer(len(sums))
        self._taken.copy_(sums, non_blocking=True)

    def changed(self, slot: Any) -> int | None:
        """The offset of the first tensor whose copy in `slot` has other sums."""
        done = 0
        for offset, size in self._ranges:
            for part in _column_sums.parts(slot[offset : offset + size]):
                if not part.equal(self._taken[done : done + len(part)]):
                    return offset
                done += len(part)
        return None
