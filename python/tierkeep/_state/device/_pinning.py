"""Registers a slot with CUDA, so that a device can write to it by DMA.

# Invariants

- No copy crosses the end of a registered piece, because CUDA may refuse such a copy.
- No copy goes to registered memory after `PinnedSlot.pinned`. The file was truncated there, so the
  device would write to pages that are no longer part of it.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import threading
from collections.abc import Callable, Iterator

#: A registration holds a lock of the driver that all processes of the node need, for 50 to 100 ms
#: per GB. Some kernels refuse more than 2 GB in one call.
PIECE_BYTES = 1 << 30

#: A slot may grow by this much before its last piece is registered again. Until then, the new bytes
#: go through a pinned buffer.
TAIL_BYTES_MAX = 16 << 20

_PORTABLE = 1  # cudaHostRegisterPortable
_NOT_REGISTERED = 713  # cudaErrorHostMemoryNotRegistered
_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED


def is_supported(device: str) -> bool:
    """Whether to pin slots for this device. AMD advises against registering many gigabytes."""
    return device.startswith("cuda") and not sys.modules["torch"].version.hip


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

    def extend(self, device: str, nbytes: int, is_paused: Callable[[], bool]) -> str | None:
        """Registers the first `nbytes` bytes. Returns CUDA's message if it refuses. After that,
        only the 2nd, 4th, 8th, ... call tries again.
        """
        nbytes += -nbytes % 4096  # So that no element crosses the end.
        self._attempts += 1
        while self.pinned < nbytes:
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
    with _calling(device):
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
    with _calling(device):
        if error := int(torch.cuda.cudart().cudaHostUnregister(address)):
            _clear_error(device)
    return error in (0, _NOT_REGISTERED)


def _clear_error(device: str) -> None:
    """CUDA keeps the error of a refused call for the thread's next launch, so launch something."""
    with contextlib.suppress(RuntimeError):
        sys.modules["torch"].ones(1, device=device)


@contextlib.contextmanager
def _calling(device: str) -> Iterator[None]:
    """Selects `device`, because CUDA creates a context on the current one. Also relaxes this
    thread's capture mode, so that its calls do not invalidate a graph that another thread captures.
    """
    mode = ctypes.c_int(_RELAXED)
    with sys.modules["torch"].cuda.device(device):
        is_relaxed = _exchange_capture_mode(mode)
        try:
            yield
        finally:
            if is_relaxed:
                _exchange_capture_mode(mode)


def _exchange_capture_mode(mode: ctypes.c_int) -> bool:
    """torch has no binding for this call, so it goes to the driver that torch has loaded."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        return not driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
    except (OSError, AttributeError):
        return False
