"""Proves that the device tensors which are copied during training arrive as they were at the save.

The caller's stream sums all their bytes before it continues. After the copy, the slot must give the
same sums. So a write is found whether or not torch counts it, and so is a wrong copy.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from tierkeep._state.torch import _tensors, _word_sums


class Proof:
    """The sums of the rows at `indices`, whose tensors are on one device."""

    def __init__(self, rows: Sequence[Any], indices: list[int], slot: Any) -> None:
        self._indices = indices
        self._offsets: list[int] = [rows[index][1] for index in indices]
        self._copies = [slot.narrow(0, *rows[index][1:3]) for index in indices]
        self._taken = _tensors.host_buffer(16 * len(indices)).view(sys.modules["torch"].int64)

    def take(self, rows: Sequence[Any]) -> None:
        """Queues the sums on the current stream."""
        sums = _word_sums.queue([rows[index][0] for index in self._indices])
        self._taken.copy_(sums.view(-1), non_blocking=True)

    def changed(self) -> int | None:
        """The offset of the first tensor whose copy in the slot has another sum."""
        taken = map(sum, self._taken.view(-1, 2).tolist())
        rows = zip(self._offsets, taken, _word_sums.of(self._copies), strict=True)
        return next((offset for offset, before, now in rows if before != now), None)
