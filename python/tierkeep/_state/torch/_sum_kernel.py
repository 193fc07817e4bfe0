"""Computes the sums of `_word_sums` for all tensors on an NVIDIA GPU with one launch.

torch's operators need five launches for each tensor, and move nine times its bytes. The kernel is
written in PTX, which the driver compiles for any GPU, so it needs no toolkit.
"""

from __future__ import annotations

import array
import ctypes
import functools
import logging
import os
import sys
from collections.abc import Sequence
from typing import Any

from tierkeep._state.torch import _tensors

logger = logging.getLogger("tierkeep")

#: The words in one row.
COLUMNS = 2048
ROW_BYTES = 4 * COLUMNS

#: A thread sums one column of a tile. A tensor has at least one tile.
_TILE_ROWS = 64
_BLOCK_THREADS = 256


def _add_up(address: str) -> str:
    """PTX that adds the `%sum` of all threads of a warp to the number at `address`."""
    halves = (
        f"""
    mov.b64 {{%x, %y}}, %sum;
    shfl.sync.bfly.b32 %x, %x, {distance}, 31, -1;
    shfl.sync.bfly.b32 %y, %y, {distance}, 31, -1;
    mov.b64 %other, {{%x, %y}};
    add.u64 %sum, %sum, %other;"""
        for distance in (16, 8, 4, 2, 1)
    )
    return f"""{"".join(halves)}
    mov.u32 %x, %laneid;
    setp.eq.u32 %is, %x, 0;
    @%is red.global.add.u64 [{address}], %sum;"""


# `table` has three numbers for each tensor: its first tile, its address and its bytes. `factors`
# has those of the columns, and then those of the rows.
_PTX = f"""
.version 6.0
.target sm_50
.address_size 64

.visible .entry word_sums(
    .param .u64 p_table, .param .u64 p_count, .param .u64 p_factors, .param .u64 p_sums
) {{
    .reg .pred %is;
    .reg .b32 %x, %y;
    .reg .b64 %table, %factors, %sums, %tile, %column, %low, %high, %middle, %at, %start, %bytes;
    .reg .b64 %rows, %row, %end, %factor_at, %word, %factor, %sum, %other;

    ld.param.u64 %table, [p_table];
    ld.param.u64 %high, [p_count];
    ld.param.u64 %factors, [p_factors];
    ld.param.u64 %sums, [p_sums];
    mov.u32 %x, %ctaid.x;
    rem.u32 %y, %x, {COLUMNS // _BLOCK_THREADS};
    div.u32 %x, %x, {COLUMNS // _BLOCK_THREADS};
    cvt.u64.u32 %tile, %x;
    mov.u32 %x, %tid.x;
    mad.lo.u32 %x, %y, {_BLOCK_THREADS}, %x;
    cvt.u64.u32 %column, %x;

    // Find the last tensor whose first tile is not after this one.
    mov.u64 %low, 0;
search:
    add.u64 %middle, %low, %high;
    shr.u64 %middle, %middle, 1;
    mad.lo.u64 %at, %middle, 24, %table;
    ld.global.u64 %other, [%at];
    setp.le.u64 %is, %other, %tile;
    selp.u64 %low, %middle, %low, %is;
    selp.u64 %high, %high, %middle, %is;
    sub.u64 %other, %high, %low;
    setp.gt.u64 %is, %other, 1;
    @%is bra search;
    mad.lo.u64 %at, %low, 24, %table;
    ld.global.u64 %other, [%at];
    ld.global.u64 %start, [%at + 8];
    ld.global.u64 %bytes, [%at + 16];
    sub.u64 %tile, %tile, %other;
    mad.lo.u64 %sums, %low, 16, %sums;
    div.u64 %rows, %bytes, {ROW_BYTES};

    // This thread's words.
    mul.lo.u64 %row, %tile, {_TILE_ROWS};
    add.u64 %end, %row, {_TILE_ROWS};
    min.u64 %end, %end, %rows;
    mad.lo.u64 %at, %row, {ROW_BYTES}, %start;
    mad.lo.u64 %at, %column, 4, %at;
    mad.lo.u64 %factor_at, %row, 8, %factors;
    mov.u64 %sum, 0;
    setp.ge.u64 %is, %row, %end;
    @%is bra after_words;
words:
    ld.global.nc.s32 %word, [%at];
    ld.global.nc.u64 %factor, [%factor_at + {8 * COLUMNS}];
    mad.lo.u64 %sum, %word, %factor, %sum;
    add.u64 %at, %at, {ROW_BYTES};
    add.u64 %factor_at, %factor_at, 8;
    add.u64 %row, %row, 1;
    setp.lt.u64 %is, %row, %end;
    @%is bra words;
after_words:
    mad.lo.u64 %at, %column, 8, %factors;
    ld.global.u64 %factor, [%at];
    mul.lo.u64 %sum, %sum, %factor;
    {_add_up("%sums")}

    // The first tile also has the bytes after the last row.
    setp.ne.u64 %is, %tile, 0;
    @%is ret;
    mad.lo.u64 %start, %rows, {ROW_BYTES}, %start;
    rem.u64 %end, %bytes, {ROW_BYTES};
    mov.u64 %sum, 0;
bytes:
    setp.ge.u64 %is, %column, %end;
    @%is bra after_bytes;
    add.u64 %at, %start, %column;
    ld.global.u8 %word, [%at];
    mad.lo.u64 %factor_at, %column, 8, %factors;
    ld.global.u64 %factor, [%factor_at + {8 * COLUMNS}];
    mad.lo.u64 %sum, %word, %factor, %sum;
    add.u64 %column, %column, {COLUMNS};
    bra bytes;
after_bytes:
    {_add_up("%sums + 8")}
    ret;
}}
"""


class Kernel:
    """The kernel, loaded into the context of one device."""

    def __init__(self, driver: ctypes.CDLL, device: Any) -> None:
        self._driver, self._device = driver, device
        module, self._function = ctypes.c_void_p(), ctypes.c_void_p()
        with sys.modules["torch"].cuda.device(device):
            self._call("cuModuleLoadData", ctypes.byref(module), _PTX.encode())
            self._call("cuModuleGetFunction", ctypes.byref(self._function), module, b"word_sums")

    def launch(self, tensors: Sequence[Any], factors: Any, sums: Any) -> None:
        """Adds the two sums of each tensor to its row of `sums`, on the current stream."""
        in_place = []
        for index, tensor in enumerate(tensors):
            address = tensor.data_ptr()
            if tensor.is_contiguous() and not address % 4 and not _tensors.lacks_storage(tensor):
                in_place.append((address, tensor.nbytes))
            else:  # One at a time, because it is copied.
                copy = _tensors.aligned_bytes(tensor, 4)
                self._launch([(copy.data_ptr(), copy.nbytes)], factors, sums[index])
                in_place.append((0, 0))
        self._launch(in_place, factors, sums)

    def _launch(self, ranges: list[tuple[int, int]], factors: Any, sums: Any) -> None:
        cuda = sys.modules["torch"].cuda
        rows, tiles = array.array("Q"), 0
        for address, size in ranges:
            rows.extend((tiles, address, size))
            tiles += size // (_TILE_ROWS * ROW_BYTES) + 1
        table = _tensors.upload(rows.tobytes(), self._device)
        values = (table.data_ptr(), len(ranges), factors.data_ptr(), sums.data_ptr())
        numbers = (ctypes.c_uint64 * 4)(*values)
        arguments = (ctypes.c_void_p * 4)(*(ctypes.addressof(numbers) + 8 * n for n in range(4)))
        shape = (tiles * (COLUMNS // _BLOCK_THREADS), 1, 1, _BLOCK_THREADS, 1, 1)
        with cuda.device(self._device):
            stream = ctypes.c_void_p(cuda.current_stream().cuda_stream)
            self._call("cuLaunchKernel", self._function, *shape, 0, stream, arguments, None)

    def _call(self, name: str, *arguments: Any) -> None:
        if error := getattr(self._driver, name)(*arguments):
            raise RuntimeError(f"{name} failed with the CUDA error {error}")


@functools.cache
def for_device(device: Any) -> Kernel | None:
    """None unless NVIDIA's driver runs this device. This thread must have used the device."""
    if device.type != "cuda" or sys.modules["torch"].version.hip:
        return None
    try:
        return Kernel(ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD), device)
    except (OSError, RuntimeError) as error:
        logger.info("checksums on %s use torch's operators, which are slower: %s", device, error)
        return None
