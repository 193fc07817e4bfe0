"""Detects writes to device tensors during their copy that torch does not count, as through `.data`.

The caller's stream gathers a few elements of each tensor before it continues. After the copy, the
slot must have the same bytes. A write that changes none of these elements is not detected.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from tierkeep._state._copy_check import COUNT, steps
from tierkeep._state.device import _pinning


class Samples:
    """Samples of the rows at `indices`, whose tensors have one device and one dtype."""

    def __init__(self, rows: Sequence[Any], indices: list[int]) -> None:
        torch = sys.modules["torch"]
        pairs = [steps(rows[index][0]) for index in indices]
        self._strides = [(index, (step[0],)) for index, step in zip(indices, pairs, strict=True)]
        self._offsets: list[int] = [rows[index][1] for index in indices]
        self._item = item = rows[indices[0]][0].element_size()
        starts = torch.tensor(self._offsets, device="cpu")[:, None] // item
        distances = torch.tensor([step[1] for step in pairs], device="cpu")[:, None]
        #: The index of each sample among the elements of the slot.
        self._places = (starts + distances * torch.arange(COUNT, device="cpu")).flatten()
        self._taken = _pinning.buffer(len(self._places) * item)

    def take(self, rows: Sequence[Any]) -> None:
        """Queues the sampling on the current stream."""
        torch, shape = sys.modules["torch"], (COUNT,)
        parts = [rows[index][0].as_strided(shape, stride) for index, stride in self._strides]
        if self._item == 1:  # `cat` has no kernels for some 8-bit types.
            parts = [part.view(torch.uint8) for part in parts]
        self._taken.copy_(torch.cat(parts).view(torch.uint8), non_blocking=True)

    def changed(self, slot: Any) -> int | None:
        """The offset of the first tensor whose copy in `slot` differs from its samples."""
        elements = slot[: len(slot) - len(slot) % self._item].view(-1, self._item)
        differing = (elements[self._places].flatten() != self._taken).nonzero()
        return self._offsets[int(differing[0]) // (COUNT * self._item)] if len(differing) else None
