"""Compares the checksums that a device computes of its tensors with those of the host's bytes.

A checkpoint's CRCs only cover host memory, so they cannot detect a wrong copy, or a write during
the copy. A false alarm would stop a healthy job, so this leaves out all that may differ after a
correct copy.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from tierkeep._device import sums
from tierkeep.errors import BugError

logger = logging.getLogger("tierkeep")


class WrongCopyError(BugError):
    """The bytes on a device differ from those on the host."""


def wrong_copy(direction: str, device: object, dtype: object, shape: Any) -> WrongCopyError:
    """The error for a copy "from" or "to" a device."""
    result = "That save has failed" if direction == "from" else "Do not train with this state"
    return WrongCopyError(
        f"wrong copy {direction} {device}: a tensor of {dtype} with shape {tuple(shape)} differs "
        f"between the device and the host. {result}. Run `tierkeep doctor --devices` on this "
        "machine, and report its output"
    )


@contextlib.contextmanager
def if_possible(device: object, level: int = logging.WARNING) -> Iterator[None]:
    """Sums need a little memory. The copy itself also works on a full device."""
    try:
        yield
    except RuntimeError as error:
        why = str(error).partition("\n")[0]
        logger.log(level, "tierkeep could not check its copies on %s: %s", device, why)


class SaveSums:
    """The checksums of torch's tensors at the time of a save. It keeps no tensor alive."""

    def __init__(self, tensors: Sequence[Any], reading: Callable[[], Any]) -> None:
        """Queues the sums on the current streams. They are read in the context `reading()`."""
        self._reading = reading
        self._before = self._after = sums.Sums(tensors)

    def take_again(self, tensors: Sequence[Any]) -> None:
        """After the copy: finds the tensors that another stream or thread has written to."""
        self._after = sums.Sums(tensors)

    def are_of(self, tensors: Sequence[Any]) -> bool:
        """Whether these tensors have the bytes that were saved."""
        return sums.of(tensors) == self.totals()[0]

    def differing(self, copies: dict[int, Any]) -> dict[int, bool]:
        """Compares the bytes on the host of some tensors, by their index. For each that differs,
        returns whether it was written to before `take_again`.
        """
        before, after = self.totals()
        found = zip(copies, sums.of(list(copies.values())), strict=True)
        return {at: before[at] != after[at] for at, total in found if total != before[at]}

    def totals(self) -> tuple[list[int], list[int]]:
        """Those from before the copy, and from after it. The first call waits for the devices."""
        with self._reading():
            return self._before.totals(), self._after.totals()


class UploadCheck:
    """The checksums that tensors must have after a restore."""

    def __init__(self) -> None:
        self._tensors: list[Any] = []
        self._totals: list[int] = []

    def expect(self, tensors: Sequence[Any], totals: Sequence[int]) -> None:
        """`totals` are those of the bytes that were sent."""
        self._tensors += tensors
        self._totals += totals

    def finish(self) -> None:
        """Raises `WrongCopyError` unless the devices have these bytes."""
        if not self._tensors:
            return
        found = self._totals
        with if_possible(self._tensors[0].device):
            found = sums.of(self._tensors)
        for tensor, total, expected in zip(self._tensors, found, self._totals, strict=True):
            if total != expected:
                raise wrong_copy("to", tensor.device, tensor.dtype, tensor.shape)
