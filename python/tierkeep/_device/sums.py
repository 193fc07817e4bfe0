"""A checksum of all bytes of a tensor, which is the same on the host and on every device.

It shows a write that torch does not count, as through `.data`, a replica that differs, and a wrong
copy. The bytes form rows of signed 32-bit words. Each word is multiplied by a pseudo-random odd
number for its column and by one for its row, and the products are added modulo 2^64. The bytes
after the last complete row have a second sum, in which each counts as a row.

An NVIDIA GPU reads each byte once, with tierkeep's own kernel. Other devices use those of torch.

Checkpoints store a hash of these sums (`_base_hash`): the numbers must never change.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from tierkeep._device import memory
from tierkeep._device.cuda import driver
from tierkeep._tierkeep import sums_of_words
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: The words in one row.
COLUMNS = 2048
ROW_BYTES = 4 * COLUMNS
#: Rows that torch's own kernels sum at a time. Each takes 16 KiB of temporary memory.
_BLOCK_ROWS = 2048
#: Strided tensors are made contiguous in batches of about this many bytes.
_BATCH_BYTES = 16 << 20


class Sums:
    """The checksums of dense tensors and NumPy arrays as they are now. It waits for a device only
    if that lacks the factors for tensors of this size.
    """

    def __init__(self, tensors: Sequence[Any]) -> None:
        self._totals = _on_host(tensors)
        on_devices: dict[Any, list[int]] = {}
        for index in (index for index, total in enumerate(self._totals) if total is None):
            tensor = tensors[index]
            if getattr(tensor, "is_cpu", True):  # One at a time, because it is copied.
                self._totals[index] = _of_copy(tensor)
            else:
                on_devices.setdefault(tensor.device, []).append(index)
        self._queued = [
            (indices, queue([tensors[index] for index in indices]))
            for indices in on_devices.values()
        ]

    def totals(self) -> list[Any]:
        """One number for each tensor. Waits once for each device."""
        for indices, sums in self._queued:
            for index, both in zip(indices, sums.tolist(), strict=True):
                self._totals[index] = sum(both)
        self._queued = []
        return self._totals


def of(tensors: Sequence[Any]) -> list[int]:
    """The checksum of each tensor."""
    return Sums(tensors).totals()


def queue(tensors: Sequence[Any]) -> Any:
    """Queues the two sums of each tensor on the current stream of their common device."""
    gpu = driver.gpu_of(tensors[0].device)
    if gpu is not None and has_kernels(gpu):
        return _by_kernel(gpu, gpu.sums, tensors)
    sums, of_rows, of_columns = _operands(tensors)
    for index, tensor in enumerate(tensors):
        data = memory.aligned_bytes(tensor, 4)
        end = len(data) - len(data) % ROW_BYTES
        for first in range(0, end // ROW_BYTES, _BLOCK_ROWS):
            block = data[first * ROW_BYTES : min(end, (first + _BLOCK_ROWS) * ROW_BYTES)]
            words = block.view(sys.modules["torch"].int32).view(-1, COLUMNS)
            each = words.mul(of_columns).sum(1)
            sums[index, 0].add_(each.mul_(of_rows[first : first + len(each)]).sum())
        if rest := len(data) - end:
            sums[index, 1].add_(data[end:].mul(of_rows[:rest]).sum())
    return sums


@functools.cache
def has_kernels(gpu: driver.Gpu) -> bool:
    """Loads tierkeep's kernels, and lets `gpu` use them if their result is that of the host. Only
    the first call waits for the GPU.
    """
    torch = sys.modules["torch"]
    # Two blocks with a remainder, then sizes that give the next tensor each kind of alignment.
    sizes = [65 * ROW_BYTES + 4, ROW_BYTES + 2, ROW_BYTES + 1, 2 * ROW_BYTES - 1, 3]
    data = bytearray(hashlib.shake_128().digest(sum(sizes)))
    on_host = torch.frombuffer(data, dtype=torch.uint8)
    source = on_host.to(gpu.device)
    targets = torch.zeros_like(source).split(sizes)
    try:
        sums, scatter = gpu.load_kernels()
        gpu.launch_scatter(scatter, source, targets)
        found = _by_kernel(gpu, sums, targets).tolist()
        if list(map(sum, found)) != _on_host(on_host.split(sizes)):
            raise driver.DriverError("their result differs from the host's")
    except driver.DriverError as error:
        logger.warning(
            "tierkeep cannot use its own kernels on %s (%s), so it checks its copies more slowly. "
            "Run `tierkeep doctor --devices` on this machine, and report its output",
            *(gpu.device, error),
        )
        return False
    gpu.sums, gpu.scatter = sums, scatter
    return True


def _by_kernel(gpu: driver.Gpu, kernel: int, tensors: Sequence[Any]) -> Any:
    sums, *factors = _operands(tensors)
    for first, batch in _contiguous_batches(tensors):
        gpu.launch_sums(kernel, batch, sums[first:], *factors)
    return sums


def _contiguous_batches(tensors: Sequence[Any]) -> Iterator[tuple[int, list[Any]]]:
    """Each batch with the index of its first tensor. It is emptied before the next is made."""
    batch: list[Any] = []
    copied = 0
    for index, tensor in enumerate(tensors, 1):
        if tensor.is_contiguous():
            batch.append(tensor)
        else:
            batch.append(tensor.detach().contiguous())
            copied += tensor.nbytes
        if copied >= _BATCH_BYTES or index == len(tensors):
            yield index - len(batch), batch
            batch.clear()
            copied = 0


def _operands(tensors: Sequence[Any]) -> tuple[Any, Any, Any]:
    """Zeros for the sums, and the factors of the rows and of the columns."""
    torch, device = sys.modules["torch"], tensors[0].device
    rows = max(ROW_BYTES, max(tensor.nbytes for tensor in tensors) // ROW_BYTES)
    of_rows = _factors(0, 1 << (rows - 1).bit_length(), device)
    sums = torch.zeros(len(tensors), 2, dtype=torch.int64, device=device)
    return sums, of_rows, _factors(1, COLUMNS, device)


@functools.cache
def _factors(dim: int, count: int, device: Any) -> Any:
    """The copy blocks, so any stream may use the result."""
    torch = sys.modules["torch"]
    factors = torch.frombuffer(bytearray(factor_bytes(dim, 0, count)), dtype=torch.int64)
    return factors.bitwise_or(1).to(device)


def _on_host(tensors: Sequence[Any]) -> list[int | None]:
    """None for each tensor that is not contiguous in host memory."""
    return sums_of_words(tensors, factor_bytes)


def _of_copy(tensor: Any) -> int:
    if hasattr(tensor, "detach"):
        copy = memory.aligned_bytes(tensor, 1)
    else:
        copy = sys.modules["numpy"].frombuffer(tensor.tobytes(), "uint8")
    [total] = _on_host([copy])
    if total is None:
        raise InvalidError(f"cannot read the bytes of a {type(tensor)}: use a plain tensor")
    return total


def factor_bytes(dim: int, start: int, count: int) -> bytes:
    """Eight bytes for each of `count` coordinates of a dimension. The reader sets the last bit."""
    pages = range(start // 1024, (start + count - 1) // 1024 + 1)
    return b"".join(_page(dim, page) for page in pages)[8 * (start % 1024) :][: 8 * count]


@functools.lru_cache(maxsize=1024)
def _page(dim: int, page: int) -> bytes:
    return hashlib.shake_128(f"{dim} {page}".encode()).digest(8 * 1024)
