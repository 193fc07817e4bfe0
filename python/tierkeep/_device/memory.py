"""Tensors of torch as plain bytes."""

from __future__ import annotations

import ctypes
import sys
from typing import Any


def host_buffer(nbytes: int, pinned: bool = True) -> Any:
    """New host memory. If it cannot be pinned, CUDA's copies still work, but block."""
    torch = sys.modules["torch"]
    try:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=pinned)
    except RuntimeError:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")


def at_address(address: int, nbytes: int) -> Any:
    """A tensor for host memory that somebody else owns."""
    torch = sys.modules["torch"]
    return torch.frombuffer((ctypes.c_char * nbytes).from_address(address), dtype=torch.uint8)


def aligned_bytes(tensor: Any, alignment: int) -> Any:
    """The elements as one row of bytes, which can be viewed as words of this size."""
    flat = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,))
    data = flat.view(sys.modules["torch"].uint8)
    is_aligned = not data.storage_offset() % alignment and not data.data_ptr() % alignment
    return data if is_aligned else data.clone()
