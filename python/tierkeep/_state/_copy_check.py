"""Compares samples of copies from and to devices with what the framework's ordinary path returns.

Checksums only cover host memory, so they cannot detect a wrong copy. A false alarm would stop a
healthy job, so this compares bits, and leaves out all that may differ after a correct copy.
"""

from __future__ import annotations

import collections
import logging
import math
import sys
from collections.abc import Sequence
from typing import Any

from tierkeep.errors import BugError

logger = logging.getLogger("tierkeep")

#: The number of sampled elements of each tensor.
COUNT = 32

# `cat` has kernels for integers, and neither it nor autocast changes their bits.
_INTEGERS = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}

# A restore samples its first copies to each device, every large copy, and one in so many others.
# That number is a prime, so that it reaches all devices if they take turns.
_FIRST_COPIES, _LARGE_BYTES, _COPIES_A_SAMPLE = 8, 24 << 20, 509

# A backend of JAX may pack narrower types, and emulate wider ones.
_JAX_DTYPES = {"float32", "bfloat16", "float16", "int32", "uint32", "int8", "uint8"}


class WrongCopyError(BugError):
    """The bytes on a device differ from those on the host."""


def wrong_copy(direction: str, tensor: Any) -> WrongCopyError:
    """The error for a copy "from" or "to" the device of `tensor`."""
    result = "That save has failed" if direction == "from" else "Do not train with this state"
    return WrongCopyError(
        f"wrong copy {direction} {tensor.device}: a tensor of {tensor.dtype} with shape "
        f"{tuple(tensor.shape)} differs between the device and the host. {result}. Run "
        "`tierkeep doctor --devices` on this machine, and report its output"
    )


class SaveCheck:
    """Samples of all torch tensors of a save, from before their copy into `slot`."""

    def __init__(self, rows: Sequence[Any], slot: Any) -> None:
        self._rows = [(row[0].detach(), *row[1:]) for row in rows if _is_comparable(row[0])]
        self._slot = slot
        self._before = _from_devices([row[0] for row in self._rows])
        self._after: dict[int, Any] | None = None

    def sample_again(self) -> dict[int, Any]:
        """Finds the tensors that another stream or thread writes to. Training must still wait."""
        if self._after is None:
            self._after = _from_devices([row[0] for row in self._rows])
        return self._after

    def wrong_rows(self) -> list[Any]:
        """After all copies have ended: the rows that differ in the slot."""
        wrong = []
        for index, before in self._before.items():
            tensor, at, size, _ = self._rows[index]
            differs = before != _from_host(self._slot[at : at + size], tensor)
            if differs and before == self.sample_again().get(index):
                wrong.append(self._rows[index])
        return wrong


class RestoreCheck:
    """Samples of some of the copies that fill the torch tensors in `rows`."""

    def __init__(self, rows: Sequence[Any]) -> None:
        self._rows = rows
        self._copies = 0
        self._samples: dict[Any, int] = collections.defaultdict(int)
        self._targets: list[Any] = []
        self._expected: list[Any] = []

    def add(self, target: Any, source: Any) -> None:
        """Called for each copy, while `source` has its bytes."""
        self._copies += 1
        is_due = (
            self._samples[target.device] < _FIRST_COPIES
            or source.nbytes >= _LARGE_BYTES
            or self._copies % _COPIES_A_SAMPLE == 0
        )
        if is_due and target.dtype == source.dtype and _is_comparable(target):
            self._samples[target.device] += 1
            self._targets.append(target)
            self._expected.append(_from_host(source, target))

    def finish(self) -> None:
        """Raises `WrongCopyError` unless the devices have the samples."""
        for index, found in _from_devices(self._targets).items():
            if found != self._expected[index] and not self._is_written_twice(self._targets[index]):
                raise wrong_copy("to", self._targets[index])

    def _is_written_twice(self, target: Any) -> bool:
        """The script may have tied tensors that differ in the checkpoint."""
        return sum(any(_overlap(live, target) for live in row[2]) for row in self._rows) > 1


def _is_comparable(tensor: Any) -> bool:
    torch = sys.modules["torch"]
    return (
        (type(tensor) is torch.Tensor or type(tensor.detach()) is torch.Tensor)
        and (tensor.is_cuda or tensor.is_xpu)
        and tensor.numel() > 0
        and tensor.element_size() in _INTEGERS
        # A strided copy turns each byte of a bool into 0 or 1.
        and (tensor.dtype != torch.bool or tensor.is_contiguous())
    )


def _overlap(one: Any, other: Any) -> bool:
    def end(tensor: Any) -> Any:
        last = sum((size - 1) * tensor.stride(dim) for dim, size in enumerate(tensor.shape))
        return tensor.data_ptr() + (last + 1) * tensor.element_size()

    return bool(one.data_ptr() < end(other) and other.data_ptr() < end(one))


def _sample(memory: Any, item: int, step: int) -> Any:
    return memory.view(getattr(sys.modules["torch"], _INTEGERS[item])).as_strided((COUNT,), (step,))


def _from_host(copy: Any, tensor: Any) -> Any:
    return _sample(copy, tensor.element_size(), steps(tensor)[1]).tolist()


def _from_devices(tensors: Sequence[Any]) -> dict[int, Any]:
    """The samples of the tensors by their index, with one `.cpu()` for each device and width."""
    groups: dict[tuple[Any, int], list[int]] = {}
    for index, tensor in enumerate(tensors):
        groups.setdefault((tensor.device, tensor.element_size()), []).append(index)
    found: dict[int, Any] = {}
    for (device, item), indices in groups.items():
        try:
            parts = [_sample(tensors[index], item, steps(tensors[index])[0]) for index in indices]
            values = sys.modules["torch"].cat(parts).cpu().view(-1, COUNT).tolist()
        except RuntimeError as error:  # As on a full device, where the copy itself still works.
            why = str(error).partition("\n")[0]
            logger.warning("tierkeep could not check its copies on %s: %s", device, why)
        else:
            found.update(zip(indices, values, strict=True))
    return found


def chosen_shards(shards: Sequence[Any], count: int, share: float) -> list[int]:
    """The indices of JAX shards to compare: the largest that fit into `share` of all bytes, or else
    the smallest. Each is fetched completely, because JAX would compile a program for a slice.
    """
    dtypes = {dtype for dtype in {one.dtype for one in shards} if dtype.name in _JAX_DTYPES}
    sizes = {at: one.nbytes for at, one in enumerate(shards) if one.dtype in dtypes and one.size}
    room = max(share * sum(sizes.values()), min(sizes.values(), default=0), 256 << 10)
    chosen: list[int] = []
    for index in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if sizes[index] <= room and len(chosen) < count:
            room -= sizes[index]
            chosen.append(index)
    return chosen


def of_array(values: Any) -> bytes:
    """Samples of a numpy array."""
    return bytes(values.reshape(-1)[:: max(1, values.size // COUNT)].tobytes())


def steps(tensor: Any) -> tuple[int, int]:
    """The distance between two samples in elements: in the tensor's memory, and in its copy."""
    if tensor.is_contiguous():
        step = (tensor.numel() - 1) // (COUNT - 1)
        return step, step
    diagonal = list(enumerate((size - 1) // (COUNT - 1) for size in tensor.shape))
    return (
        sum(step * tensor.stride(dim) for dim, step in diagonal),
        sum(step * math.prod(tensor.shape[dim + 1 :]) for dim, step in diagonal),
    )
