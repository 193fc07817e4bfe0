"""Calls to NVIDIA's driver for which torch has no binding: capture modes, and own kernels."""

from __future__ import annotations

import array
import contextlib
import ctypes
import functools
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

#: The constants of `kernels.cu`.
_THREADS, _TENSORS, _RANGES, _ROW_BYTES, _TILE_ROWS = 512, 160, 240, 8192, 64

_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED


class DriverError(RuntimeError):
    """The driver has refused a call."""


def _library() -> Any:
    """The driver if torch has loaded it, otherwise None."""
    with contextlib.suppress(OSError):
        return _loaded()
    return None


@functools.cache
def _loaded() -> Any:
    return ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)


@contextlib.contextmanager
def calling(device: Any) -> Iterator[None]:
    """Selects `device`, because CUDA creates a context on the current one. Also relaxes this
    thread's capture mode. Otherwise a wait in this block would fail while another thread captures
    a graph, and would invalidate that graph.
    """
    library, mode = _library(), ctypes.c_int(_RELAXED)
    with sys.modules["torch"].cuda.device(device):
        is_relaxed = library and not library.cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
        try:
            yield
        finally:
            if is_relaxed:
                library.cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))


@functools.cache
def gpu_of(device: Any) -> Gpu | None:
    """None unless `device` is an NVIDIA GPU. It must have a tensor already."""
    if device.type != "cuda" or sys.modules["torch"].version.hip or _library() is None:
        return None
    return Gpu(device)


class Gpu:
    """The context that torch uses on one GPU. `python/src/cuda.rs` reads the public attributes."""

    def __init__(self, device: Any) -> None:
        self.device, self._library = device, _library()
        number = ctypes.c_int()
        self._call("cuDeviceGet", ctypes.byref(number), device.index)
        self.context = self._create("cuDevicePrimaryCtxRetain", number.value)
        #: The kernels, or 0 unless they have proved themselves.
        self.sums = self.scatter = 0

    def address_of(self, name: str) -> int | None:
        """The address of a function of the driver."""
        return ctypes.cast(getattr(self._library, name), ctypes.c_void_p).value

    def load_kernels(self) -> tuple[int, int]:
        """Returns `sums` and `scatter`. The driver compiles them, and caches the result."""
        with self._current():
            code = Path(__file__).with_name("kernels.ptx").read_bytes()
            module = ctypes.c_void_p(self._create("cuModuleLoadData", code))
            sums = self._create("cuModuleGetFunction", module, b"sums")
            return sums, self._create("cuModuleGetFunction", module, b"scatter")

    def launch_sums(self, kernel: int, tensors: Sequence[Any], out: Any, *factors: Any) -> None:
        """Adds the sums of contiguous `tensors` to `out`, on the current stream."""
        for first in range(0, len(tensors), _TENSORS):
            table, blocks = array.array("Q"), 0
            for tensor in tensors[first : first + _TENSORS]:
                table.extend((tensor.data_ptr(), size := tensor.nbytes, blocks))
                blocks += max(1, -(size // _ROW_BYTES // -_TILE_ROWS))
            numbers = (out.data_ptr() + 16 * first, *(one.data_ptr() for one in factors))
            rows = table.tobytes().ljust(24 * _TENSORS, b"\0")
            self._launch(kernel, blocks, (*numbers, len(table) // 3), rows)

    def launch_scatter(self, kernel: int, source: Any, targets: Sequence[Any]) -> None:
        """Fills a few `targets` with the bytes of `source`, one after the other."""
        table, at = array.array("Q"), 0
        for target in targets:
            table.extend((target.data_ptr(), target.nbytes << 32 | at))
            at += target.nbytes
        rows = table.tobytes().ljust(16 * _RANGES, b"\0")
        self._launch(kernel, len(targets), [source.data_ptr()], rows)

    def _launch(self, kernel: int, blocks: int, numbers: Sequence[int], table: bytes) -> None:
        values = [*map(ctypes.c_uint64, numbers), ctypes.create_string_buffer(table)]
        arguments = (ctypes.c_void_p * len(values))(*map(ctypes.addressof, values))
        stream = ctypes.c_void_p(sys.modules["torch"].cuda.current_stream(self.device).cuda_stream)
        sizes = (blocks, 1, 1, _THREADS, 1, 1, 0)
        with self._current():
            self._call("cuLaunchKernel", ctypes.c_void_p(kernel), *sizes, stream, arguments, None)

    @contextlib.contextmanager
    def _current(self) -> Iterator[None]:
        self._call("cuCtxPushCurrent_v2", ctypes.c_void_p(self.context))
        try:
            yield
        finally:
            self._create("cuCtxPopCurrent_v2")

    def _create(self, name: str, *arguments: Any) -> int:
        handle = ctypes.c_void_p()
        self._call(name, ctypes.byref(handle), *arguments)
        return handle.value or 0

    def _call(self, name: str, *arguments: Any) -> None:
        if code := getattr(self._library, name)(*arguments):
            raise DriverError(f"{name} returned CUDA error {code}")
