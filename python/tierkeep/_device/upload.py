"""Lets the core's reading threads fill tensors on NVIDIA GPUs (`core/src/restore/sender.rs`)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from tierkeep._device import sums, verify
from tierkeep._device.cuda import download, driver

#: What to read, and the tensor that receives it.
Target = tuple[Any, Any]


class Turn(list[Target]):
    """Host tensors for `Found.read`, which fills `uploads` in the same pass over the checkpoint."""

    def __init__(self, beside: Iterable[Target], gpu: driver.Gpu, uploads: list[Target]) -> None:
        super().__init__(beside)
        self.gpu, self.uploads, self.factors = gpu, uploads, sums.factor_bytes
        #: The core sets this to the checksum of the bytes that it has sent to each tensor.
        self.sums: list[int] = []


def can_fill(tensor: Any) -> bool:
    """Whether the bytes of a checkpoint can go straight into this plain tensor."""
    has_plain_bytes = tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()
    return bool(has_plain_bytes and driver.gpu_of(tensor.device))


def turns(
    targets: Sequence[Target], beside: Sequence[Target], check: verify.UploadCheck
) -> Iterator[Sequence[Target]]:
    """One turn for each GPU. The first turn also has the host tensors in `beside`."""
    by_device: dict[Any, list[Target]] = {}
    for target in targets:
        by_device.setdefault(target[1].device, []).append(target)
    for device, uploads in by_device.items():
        gpu = driver.gpu_of(device)
        assert gpu is not None
        with contextlib.suppress(RuntimeError):  # A full GPU can do without the kernels.
            sums.has_kernels(gpu)
        # Queued kernels may still use this memory, even that of a new tensor.
        download.wait_for_current_stream(device.index)
        yield (turn := Turn(beside, gpu, uploads))
        check.expect([tensor for _, tensor in uploads], turn.sums)
        beside = ()
    if beside:
        yield beside
