"""Restores CUDA tensors by DMA straight from the slot of this rank.

Threads check one stage of the slot while the device reads the stage before. The slot stays pinned
for later saves.

# Invariants

- The device reads only bytes that were checked. A tensor in a damaged chunk is left to `_upload`,
  which reads it from the next tier.
- No copy is running after `send`, also after an error, because a save may reuse the slot.
"""

from __future__ import annotations

import collections
import ctypes
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from tierkeep._restore._upload import Row
from tierkeep._state import _copy_check, _types
from tierkeep._state.device import _pinning
from tierkeep._state.device._cuda import Stager

if TYPE_CHECKING:
    from tierkeep._tierkeep import Found, Handle, ResumedSlot

# The check of the first stage overlaps with nothing. This size divides a pinned piece.
_STAGE_BYTES = 256 << 20

#: The index of a row, the offset of its tensor in the slot, and the byte range to copy.
_Copy = tuple[int, int, int, int]


def send(handle: Handle, stager: Stager, found: Found, rows: Sequence[Row]) -> list[Row]:
    """Fills the rows that can be read straight from the slot. Returns the others."""
    suitable = [index for index, row in enumerate(rows) if all(map(_is_suitable, row[2]))]
    devices = {live.device for index in suitable for live in rows[index][2]}
    device = min(map(str, devices), default="")
    if not device or (slot := handle.resumed_slot(found, device)) is None:
        return list(rows)
    torch, stages = sys.modules["torch"], _stages(slot, rows, suitable)
    memory = (ctypes.c_char * slot.nbytes).from_address(slot.address)
    payload = torch.frombuffer(memory, dtype=torch.uint8)
    missing = collections.Counter(copy[0] for stage in stages for copy in stage)
    check = _copy_check.RestoreCheck(rows)
    try:
        for index, offset, start, end in _checked(slot, stages, stager, device):
            _, dtype, lives = rows[index]
            source, first = payload[start:end].view(dtype), (start - offset) // dtype.itemsize
            for live in lives:
                target = live.detach().view(-1)[first : first + len(source)]
                target.copy_(source, non_blocking=True)
                check.add(target, source)
            missing[index] -= 1
    finally:
        _wait(devices)
    check.finish()
    return [row for index, row in enumerate(rows) if missing.get(index) != 0]


def _is_suitable(live: Any) -> bool:
    """A copy into a strided tensor would need a second tensor of its size on the device."""
    is_plain = type(live) in _types.plain_tensor_types()
    return is_plain and live.is_contiguous() and _pinning.is_supported(str(live.device))


def _stages(slot: ResumedSlot, rows: Sequence[Row], indices: list[int]) -> list[list[_Copy]]:
    """The copies for the rows that the slot has in one run of bytes, in the order of the slot."""
    size = min(_STAGE_BYTES, _pinning.PIECE_BYTES)
    stages: dict[int, list[_Copy]] = {}
    for (start, end), index in sorted((slot.ranges.get(rows[i][0], (0, 0)), i) for i in indices):
        _, dtype, (live, *_) = rows[index]
        if 0 < end - start == live.nbytes and start % dtype.itemsize == 0:
            for at in range(start - start % size, end, size):
                copy = (index, start, max(start, at), min(end, at + size))
                stages.setdefault(at, []).append(copy)
    return list(stages.values())


def _checked(
    slot: ResumedSlot, stages: list[list[_Copy]], stager: Stager, device: str
) -> Iterator[_Copy]:
    """Yields each copy once its bytes are checked and pinned. Ends if CUDA refuses to pin."""
    checked, damaged = 0, []
    for stage in stages:
        start, end = stage[0][2], stage[-1][3]
        piece_end = min(slot.nbytes, end + -end % _pinning.PIECE_BYTES)
        is_pinned = stager.pinned(slot.address) >= piece_end
        if end > checked:
            # Check all of a new piece first: that maps its pages on several threads. The driver
            # would map them on one, while it holds a lock that all ranks of the node need.
            checked = end if is_pinned else piece_end
            damaged = slot.damaged(start, checked)
        if not is_pinned and not stager.pin_now(device, slot.address, piece_end):
            return
        for copy in stage:
            if not any(low < copy[3] and copy[2] < high for low, high in damaged):
                yield copy


def _wait(devices: set[Any]) -> None:
    for device in devices:
        sys.modules["torch"].cuda.current_stream(device).synchronize()
