"""Registers a slot with CUDA, so that a device can write to it by DMA.

# Invariants

- No copy crosses the end of a registered piece, because CUDA may refuse such a copy.
- No copy goes to registered memory after `PinnedSlot.pinned`. The file was truncated there, so the
  device would write to pages that are no longer part of it.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from tierkeep._device.cuda import driver

logger = logging.getLogger("tierkeep")

#: A registration takes 50 to 100 ms per GB, and holds a lock of the driver that the launches of
#: training need. So one piece holds them up for about 5 ms.
PIECE_BYTES = 64 << 20

#: A slot may grow by this much before its last piece is registered again. Until then, the new bytes
#: go through a pinned buffer.
TAIL_BYTES_MAX = 16 << 20

_PORTABLE = 1  # cudaHostRegisterPortable
_NOT_REGISTERED = 713  # cudaErrorHostMemoryNotRegistered


class PinnedSlots:
    """The slots of one Checkpointer, by their addresses."""

    def __init__(self) -> None:
        self._slots: dict[int, PinnedSlot] = {}
        #: The core appends the address and the new length of each slot that it truncates.
        self.truncations: list[tuple[int, int]] = []
        self._is_paused = self._has_warned = False
        #: A save may be waiting for a slot.
        self._is_urgent = threading.Event()

    def pin(self, device: str, address: int, nbytes: int) -> bool:
        """Pins a new slot as far as possible, beside training. The result asks for `unpin`."""
        self._slots[address] = slot = PinnedSlot(address)
        self._extend(slot, device, nbytes, lambda: self._is_paused, self._is_urgent.wait)
        return True

    def pin_now(self, device: str, address: int, nbytes: int) -> int | None:
        """Pins what a save's slot lacks. Returns its pinned bytes, or None if they are too few."""
        self._is_paused = False
        self._is_urgent.clear()
        while self.truncations:
            if (slot := self._slots.get(self.truncations[0][0])) is not None:
                slot.pinned = min(slot.pinned, self.truncations[0][1])
            del self.truncations[0]
        if (slot := self._slots.get(address)) is None:
            return None
        if not slot.covers(nbytes):
            self._extend(slot, device, nbytes, lambda: False, lambda _: None)
        return slot.pinned if slot.covers(nbytes) else None

    def unpin(self, address: int) -> bool:
        """Returns False if CUDA may still know the slot."""
        slot = self._slots.pop(address, None)
        return slot is None or slot.release()

    def expedite(self) -> None:
        """Leaves no time to training until the next save has its slot."""
        self._is_urgent.set()

    def pause(self) -> None:
        """Pins nothing until the next save."""
        self._is_paused = True
        for slot in list(self._slots.values()):
            with slot.lock:
                pass

    def _extend(self, slot: PinnedSlot, device: str, nbytes: int, *callbacks: Any) -> None:
        # AMD advises against registering many gigabytes.
        if not device.startswith("cuda") or sys.modules["torch"].version.hip:
            return
        refusal = slot.extend(device, nbytes, *callbacks)
        if refusal is not None and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%.1f MiB of RAM for saves could not be pinned (%s), so saves of CUDA tensors take "
                "longer and do not overlap with training. tierkeep will try again",
                nbytes / 2**20,
                refusal,
            )


class PinnedSlot:
    """The registered pieces of the slot at `address`."""

    def __init__(self, address: int) -> None:
        self._address = address
        #: The device can write to this many bytes at the start of the slot.
        self.pinned = 0
        #: Held during each call to CUDA.
        self.lock = threading.RLock()
        #: The offset and the device of each piece that may be registered.
        self._pieces: list[tuple[int, str]] = []
        self._attempts = 0

    def covers(self, nbytes: int) -> bool:
        """Whether a payload of this size is pinned, except for a small tail."""
        return self.pinned > 0 and nbytes - self.pinned <= TAIL_BYTES_MAX

    def extend(
        self,
        device: str,
        nbytes: int,
        is_paused: Callable[[], bool],
        rest: Callable[[float], object],
    ) -> str | None:
        """Registers the first `nbytes` bytes. Between two pieces, `rest` gets the seconds that the
        first has taken. Returns CUDA's message if it refuses. After that, only the 2nd, 4th, 8th,
        ... call tries again.
        """
        nbytes += -nbytes % 4096  # So that no element crosses the end.
        self._attempts += 1
        while self.pinned < nbytes:
            begun = time.monotonic()
            with self.lock:
                if is_paused():
                    break
                start = self.pinned - self.pinned % PIECE_BYTES
                if not self.release(start):
                    raise RuntimeError("CUDA refused to unpin a slot that has changed its size")
                if self._attempts.bit_count() > 1:
                    return None
                end = min(nbytes, start + PIECE_BYTES)
                self._pieces.append((start, device))
                if refusal := _register(device, self._address + start, end - start):
                    self._pieces.pop()
                    return refusal
                self.pinned = end
            if end < nbytes:
                rest(time.monotonic() - begun)
        self._attempts = 0
        return None

    def release(self, start: int = 0) -> bool:
        """Unregisters the pieces from byte `start` on. Returns False if CUDA still has one."""
        with self.lock:
            self.pinned = min(self.pinned, start)
            while self._pieces and self._pieces[-1][0] >= start:
                offset, device = self._pieces[-1]
                if not _unregister(device, self._address + offset):
                    return False
                self._pieces.pop()
        return True


def _register(device: str, address: int, nbytes: int) -> str | None:
    runtime = sys.modules["torch"].cuda.cudart()
    with driver.calling(device):
        try:
            if not int(error := runtime.cudaHostRegister(address, nbytes, _PORTABLE)):
                return None
            refusal = str(runtime.cudaGetErrorString(error))
        except RuntimeError as raised:
            refusal = str(raised).splitlines()[0]
        _clear_error(device)
    return refusal


def _unregister(device: str, address: int) -> bool:
    if (torch := sys.modules.get("torch")) is None:
        return False  # The interpreter is exiting.
    with driver.calling(device):
        if error := int(torch.cuda.cudart().cudaHostUnregister(address)):
            _clear_error(device)
    return error in (0, _NOT_REGISTERED)


def _clear_error(device: str) -> None:
    """CUDA keeps the error of a refused call for the thread's next launch, so launch something."""
    with contextlib.suppress(RuntimeError):
        sys.modules["torch"].ones(1, device=device)
