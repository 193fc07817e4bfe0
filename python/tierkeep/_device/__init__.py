"""Moves bytes between accelerators and the host. This folder knows no optimizer or schedule.

`Devices` fills the slots of one Checkpointer. A restore uses `upload` and `jax`, and `sums`
has the checksum that a device can compute. `verify` compares it with that of the host.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from typing import Any

from tierkeep._device import blocking, jax, verify
from tierkeep._device.cuda import pinning
from tierkeep._device.cuda.download import Download, SideStream, wait_for_current_stream
from tierkeep._device.plan import Copy
from tierkeep._device.saving import Checks, Plan, Saving
from tierkeep.errors import InvalidError

#: The host compares all tensors until so many saves were correct, and then only the late ones. The
#: third save is the first that reuses a slot.
CHECKED_SAVES = 3


class Devices:
    """Copies tensors of any device into slots. `python/src/device.rs` has the core's calls."""

    def __init__(self) -> None:
        self._slots = pinning.PinnedSlots()
        self.pin, self.truncations = self._slots.pin, self._slots.truncations
        #: By the address of the slot.
        self._plans: dict[int, Plan] = {}
        self._streams: dict[int, SideStream] = {}
        self._checks = Checks(CHECKED_SAVES)
        self._last: Saving | None = None
        #: The downloads that may still be running.
        self._unordered: list[Download] = []
        #: The CUDA devices of the state. None until a state was seen.
        self.gpus: set[int] | None = None

    # -- for the code that saves -------------------------------------------------------------

    def wait_for_training(self) -> None:
        """Waits for the kernels that training has queued on those GPUs."""
        for gpu in self.gpus or ():
            wait_for_current_stream(gpu)

    def will_save(self) -> None:
        """Waits for the queued kernels if the save would, so that they do not count as stall."""
        self._slots.expedite()
        last = self._last and self._last.plan
        if self._checks.left > 0 or not (last and last.late):
            self.wait_for_training()

    def raise_wrong_copy(self) -> None:
        """The core only logs a failed save, but a job must not continue on such a device."""
        if (failure := self._checks.failure) is not None:
            self._checks.failure = None
            raise verify.WrongCopyError(failure)

    def order(self) -> None:
        """Makes all further work on the current streams wait for the copies of late tensors. The
        CPU does not wait.
        """
        self._unordered = [one for one in self._unordered if one.is_running]
        if self._unordered and sys.modules["torch"].cuda.is_current_stream_capturing():
            raise InvalidError(
                "tierkeep may still copy the state while this CUDA graph is captured: call "
                "Checkpointer.fence() before the capture, and before each replay that changes "
                "tensors of guarded optimizers"
            )
        for running in self._unordered:
            running.order()

    def pause_pinning(self) -> None:
        """Pins nothing until the next save, because the script may capture a CUDA graph."""
        self._slots.pause()

    # -- for the core ------------------------------------------------------------------------

    def unpin(self, device: str, address: int) -> bool:
        """Unregisters a slot. Returns False if CUDA may still know it."""
        self._plans.pop(address, None)
        return self._slots.unpin(address)

    def has_changed(self, step: int, tensors: Sequence[Any]) -> bool:
        """False if `tensors` are known to be as they were in the save of `step`."""
        last, (serials, of_torch) = self._last, _by_library(tensors)
        if last is None or last.step != step or serials != last.serials:
            return True
        if of_torch and last.sums:
            with verify.if_possible(of_torch[0].device, logging.DEBUG):
                return not last.sums.are_of(of_torch)
        return bool(of_torch)

    def download(
        self, step: int, tensors: Sequence[Any], address: int, nbytes: int, rows: Sequence[Any]
    ) -> Saving:
        """Starts the copies into a slot. Each row is a `Copy` of one of `tensors`. The others are
        empty, or another rank stores them.
        """
        serials, of_torch = _by_library(tensors)
        saving = self._last = Saving(step, self._checks, self._checks.left > 0, serials)
        copies = [Copy._make(row) for row in rows if type(row[0]) is not jax.Shard]
        if shards := [(row[0], address + row[1]) for row in rows if type(row[0]) is jax.Shard]:
            jax.download(shards)
            if saving.is_checked and (wrong := jax.wrong_download(shards)) is not None:
                self._checks.fail(wrong.device, wrong.dtype, wrong.shape)
        if not copies:
            saving.take_sums(of_torch, {})
            return saving
        positions = {id(tensor): at for at, tensor in enumerate(of_torch)}
        saving.positions = [positions[id(copy.tensor)] for copy in copies]
        pinned = self._slots.pin_now(str(copies[0].tensor.device), address, nbytes)
        if saving.is_checked and self._checks.is_unclear:
            copies = [copy._replace(is_late=False) for copy in copies]
        with sys.modules["torch"].no_grad():
            copies = list(map(_as_real, copies))
            plan = saving.plan = self._plan(address, nbytes, pinned, copies)
            self.gpus = plan.gpus
            if plan.stages is None:
                saving.take_sums(of_torch, {})
                blocking.download(copies, plan.slot)
                saving.take_sums_again(of_torch)
                return saving
            streams = {gpu: self._stream(gpu) for gpu in plan.gpus}
            running = saving.running = Download(copies, plan.stages, streams)
            try:
                running.start_early()
                saving.take_sums(of_torch, streams)
                running.order_early()
                saving.take_sums_again(of_torch)
                running.start_late()
                if saving.sums is None:  # Nothing could show a write, so training has to wait.
                    running.order()
            except BaseException as failure:
                running.fail(failure)
        self._unordered = [one for one in (*self._unordered, running) if one.is_running]
        return saving

    def _stream(self, gpu: int) -> SideStream:
        if gpu not in self._streams:
            self._streams[gpu] = SideStream(gpu)
        return self._streams[gpu]

    def _plan(self, address: int, nbytes: int, pinned: int | None, copies: list[Copy]) -> Plan:
        """Reuses the slot's last plan if the state has the same form."""
        forms = [(t.device, t.dtype, t.shape, t.stride(), at, late) for t, at, _, late in copies]
        plan = self._plans.get(address)
        if plan is None or plan.key != (nbytes, pinned) or plan.forms != forms:
            # The plan outlives the script's current block, so it must have no inference tensors.
            with sys.modules["torch"].inference_mode(False):
                plan = self._plans[address] = Plan(address, nbytes, pinned, copies, forms)
        return plan


def _by_library(tensors: Sequence[Any]) -> tuple[list[int], list[Any]]:
    """The serial number of each shard of JAX, and the tensors of torch."""
    serials = [one.serial() for one in tensors if type(one) is jax.Shard]
    return serials, [one for one in tensors if type(one) is not jax.Shard]


def _as_real(copy: Copy) -> Copy:
    """A slot may align complex numbers only to the size of their parts."""
    if not copy.tensor.is_complex():
        return copy
    return copy._replace(tensor=sys.modules["torch"].view_as_real(copy.tensor.detach()))
