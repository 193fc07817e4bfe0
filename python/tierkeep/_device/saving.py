"""The copies of one save from its devices, and the verdict on them."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tierkeep._device import memory, verify
from tierkeep._device.cuda import download
from tierkeep._device.plan import Copy


@dataclass(slots=True)
class Checks:
    """The outcome of the checks of the first saves."""

    left: int
    #: The message about a wrong copy, until the script has got it.
    failure: str | None = None
    #: A late tensor has differed, through a write or a wrong copy. The next save finds out which.
    is_unclear: bool = False

    def fail(self, device: object, dtype: object, shape: Any) -> None:
        """Fails the save that has copied such a tensor wrongly."""
        self.failure = message = str(verify.wrong_copy("from", device, dtype, shape))
        raise verify.WrongCopyError(message)


class Plan:
    """What a save can reuse while the state keeps its form and its slot."""

    def __init__(
        self, address: int, nbytes: int, pinned: int | None, copies: list[Copy], forms: list[Any]
    ) -> None:
        #: Each form begins with the device, dtype and shape of a copy's tensor.
        self.key, self.forms = (nbytes, pinned), forms
        self.slot = memory.at_address(address, nbytes)
        self.offsets = [copy.offset for copy in copies]
        self.places = [self.slot.narrow(0, copy.offset, copy.size) for copy in copies]
        devices = {copy.tensor.device for copy in copies}
        self.gpus = {device.index for device in devices if device.type == "cuda"}
        #: None unless the tensors are on NVIDIA GPUs, and the slot is pinned.
        self.stages: download.Stages | None = None
        #: The indices of the copies that run while training continues.
        self.late: set[int] = set()
        if pinned is not None and len(self.gpus) == len(devices):
            self.stages = download.Stages(copies, self.slot, pinned)
            self.late = {index for index, copy in enumerate(copies) if copy.is_late}


@dataclass(slots=True)
class Saving:
    """`PendingCopy` of the core."""

    step: int
    checks: Checks
    is_checked: bool
    #: `Shard.serial` of each shard of JAX.
    serials: list[int]
    #: Those of all tensors of torch, unless their device was full.
    sums: verify.SaveSums | None = None
    #: The index in `sums` of each copy.
    positions: Sequence[int] = ()
    plan: Plan | None = None
    running: download.Download | None = None

    def take_sums(self, tensors: Sequence[Any], streams: dict[int, download.SideStream]) -> None:
        """Queues the sums of the tensors as they are now."""
        if tensors:
            level = logging.WARNING if self.is_checked else logging.DEBUG
            with verify.if_possible(tensors[0].device, level):
                self.sums = verify.SaveSums(tensors, functools.partial(download.reading, streams))

    def take_sums_again(self, tensors: Sequence[Any]) -> None:
        """Called once the current streams wait for all copies but the late ones."""
        if self.sums and self.is_checked:
            with contextlib.suppress(RuntimeError):  # The device has become full.
                self.sums.take_again(tensors)
            if self.running is None:  # Without a side stream, only this thread can read them.
                self.sums.totals()

    def wait(self, upto: int) -> None:
        """Waits for the copies that begin before byte `upto` of the slot."""
        if self.running is not None:
            self.running.wait(upto)

    def changed(self) -> int | None:
        """After all copies have ended: the offset of a late tensor that was written to meanwhile.

        Raises:
            WrongCopyError: the slot differs from the device, and no write explains it.
        """
        changed = None
        if (plan := self.plan) and self.sums and (self.is_checked or plan.late):
            compared = range(len(plan.places)) if self.is_checked else sorted(plan.late)
            differing = self.sums.differing(
                {self.positions[at]: plan.places[at] for at in compared}
            )
            for index in (at for at in compared if self.positions[at] in differing):
                if index in plan.late:
                    changed = plan.offsets[index] if changed is None else changed
                elif not differing[self.positions[index]]:
                    self.checks.fail(*plan.forms[index][:3])
        self.checks.is_unclear = changed is not None
        self.checks.left -= self.is_checked and changed is None
        return changed
