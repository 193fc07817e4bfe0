"""Copies tensors from their devices into slots of the RAM tier.

CUDA writes each tensor by DMA straight to its place in the pinned slot, on a side stream. The copy
waits for the work that the caller's stream already has. In turn, the caller's stream waits for the
copy of the tensors that any code may change after `save`. The other tensors are called late: they
belong to guarded optimizers, and only the optimizer's stream waits for them (`Stager.order`). The
CPU waits for neither, except with `capture="now"` and in the first saves, which are checked.

Only a few stages of late tensors are queued at a time, and the core's thread adds more as they end.
The script's own downloads, such as `loss.item()`, would otherwise wait behind the complete state.

On other devices, and if the slot is not pinned, all copies end before `save` returns.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import logging
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tierkeep._state import _jax
from tierkeep._state._copy_check import SaveCheck, WrongCopyError, wrong_copy
from tierkeep._state.device import _numa, _pinning
from tierkeep._state.device._pinning import PinnedSlot
from tierkeep._state.device._proof import Proof
from tierkeep._state.torch import _tensors
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# A save copies stages of this size, because the core takes the checksums of one stage at a time.
_STAGE_BYTES = 128 << 20

# The queued stages of one device last about 10 ms, twice as long as a thread waits for the GIL.
# Together they stay below the 1,000 or so launches after which a stream blocks its caller.
_QUEUED_STAGES = 4
_STAGE_COPIES = 200

# How often the main thread looks at an event: often enough that nobody notices the delay.
_POLL_SECONDS = 0.0002

#: Saves are checked until so many were correct. The third is the first that reuses a slot.
CHECKED_SAVES = 3

#: What `Stager.bring` gets for each tensor: (tensor, its first byte in the slot,
#: bytes, whether it is late).
Row = tuple[Any, int, int, bool]


@dataclass(slots=True)
class _Checks:
    """The outcome of the checks of the first saves."""

    left: int
    #: The message about a wrong copy, until the script has got it.
    failure: str | None = None
    #: A late tensor has differed, through a write or a wrong copy. The next save finds out which.
    is_unclear: bool = False

    def fail(self, tensor: Any) -> None:
        """Fails the save that has copied `tensor` wrongly."""
        self.failure = message = str(wrong_copy("from", tensor))
        raise WrongCopyError(message)


class Stager:
    """Copies tensors of any device into slots."""

    def __init__(self) -> None:
        self._streams: dict[int, Any] = {}
        #: Both by the address of the slot.
        self._slots: dict[int, PinnedSlot] = {}
        self._plans: dict[int, _Plan] = {}
        #: The core appends the address and the new length of each slot that it truncates.
        self.truncations: list[tuple[int, int]] = []
        #: The devices that may have copies running.
        self._busy: set[int] = set()
        #: The copies that the caller's stream has not waited for.
        self._unordered: list[Landing] = []
        self._is_paused = self._has_warned = False
        self._checks = _Checks(CHECKED_SAVES)
        #: The CUDA devices of the last save, and whether it has left copies to the background.
        self._devices: set[int] | None = None
        self._has_overlapped = self._may_overlap = False

    # -- slots -------------------------------------------------------------------------------

    def pin(self, device: str, address: int, nbytes: int) -> bool:
        """Pins a slot as far as possible; `bring` pins the rest. The result asks for `unpin`."""
        self._slots[address] = slot = PinnedSlot(address)
        self._extend(slot, device, nbytes, may_pause=True)
        return True

    def unpin(self, device: str, address: int) -> bool:
        """Unregisters a slot. Returns False if CUDA may still know it."""
        self._plans.pop(address, None)
        slot = self._slots.pop(address, None)
        return slot is None or slot.release()

    def _note_truncations(self) -> None:
        while self.truncations:
            if (slot := self._slots.get(self.truncations[0][0])) is not None:
                slot.pinned = min(slot.pinned, self.truncations[0][1])
            del self.truncations[0]

    def pause_pinning(self) -> None:
        """Pins nothing until the next save, because the script may capture a CUDA graph."""
        self._is_paused = True
        for slot in list(self._slots.values()):
            with slot.lock:
                pass

    def _extend(self, slot: PinnedSlot, device: str, nbytes: int, *, may_pause: bool) -> None:
        if not _pinning.is_supported(device):
            return
        refusal = slot.extend(device, nbytes, lambda: may_pause and self._is_paused)
        if refusal is not None and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%.1f MiB of RAM for saves could not be pinned (%s), so saves of CUDA tensors take "
                "longer and do not overlap with training. tierkeep will try again",
                nbytes / 2**20,
                refusal,
            )

    # -- one save ----------------------------------------------------------------------------

    def note_devices(self, state: Any) -> None:
        """Remembers the GPUs of the first state that is on any."""
        if self._devices is None:
            self._devices = _numa.gpus_of(state) or None

    @property
    def knows_devices(self) -> bool:
        """False without CUDA, and before the first state."""
        return bool(self._devices)

    def wait_for_queue(self) -> None:
        """Waits for the kernels that training has queued on those GPUs."""
        for device in self._devices or ():
            _wait(device, _event(sys.modules["torch"].cuda.current_stream(device)))

    def wait_for_training(self, state: Any, *, may_overlap: bool) -> None:
        """Waits for the queued kernels if the save would, so that they do not count as stall."""
        self._may_overlap = may_overlap
        if self._devices is None:
            self._devices = _numa.gpus_of(state)
        self.wait_if_save_would()

    def wait_if_save_would(self) -> None:
        """The same before the state is known."""
        if self._checks.left > 0 or not self._has_overlapped:
            self.wait_for_queue()

    def raise_wrong_copy(self) -> None:
        """The core only logs a failed save, but a job must not continue on such a device."""
        if (failure := self._checks.failure) is not None:
            self._checks.failure = None
            raise WrongCopyError(failure)

    def bring(self, address: int, nbytes: int, rows: Sequence[Row]) -> Landing:
        """Starts to copy each tensor to its place in the slot. Late tensors come last."""
        is_checked = self._checks.left > 0
        if shards := [(row[0], address + row[1]) for row in rows if type(row[0]) is _jax.Shard]:
            _jax.download(shards)
            if is_checked and (wrong := _jax.wrong_download(shards)) is not None:
                self._checks.fail(wrong)
            rows = [row for row in rows if type(row[0]) is not _jax.Shard]
        if not rows:
            self._checks.left -= 1
            return Landing(rows, None, self._streams, self._checks)
        torch = sys.modules["torch"]
        # A slot may align complex numbers only to the size of their parts.
        rows = [
            (torch.view_as_real(row[0].detach()), *row[1:]) if row[0].is_complex() else row
            for row in rows
        ]
        if is_checked and self._checks.is_unclear:
            rows = [(*row[:3], False) for row in rows]
        plan = self._plan(address, nbytes, rows)
        landing = Landing(rows, plan, self._streams, self._checks)
        landing.check = SaveCheck(rows, plan.memory) if is_checked else None
        self._devices, self._has_overlapped = plan.devices, bool(plan.proofs)
        with torch.no_grad():
            for stage in plan.blocking:
                for view, source in zip(stage.views, stage.sources(rows), strict=True):
                    view.copy_(source)
                stage.finish()
            try:
                for proof in plan.proofs:
                    proof.take(rows)
                for device, (early, late) in plan.stages.items():
                    self._start(device, early, late, landing)
                if landing.check and self._may_overlap:
                    landing.check.sample_again()
                landing.feed(_QUEUED_STAGES)
            except BaseException as failure:
                landing.fail(failure)
        self._unordered = [one for one in (*self._unordered, landing) if one.has_late_rows]
        return landing

    def _start(
        self, device: int, early: list[_Stage], late: list[_Stage], landing: Landing
    ) -> None:
        torch = sys.modules["torch"]
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)
        stream, current = self._streams[device], torch.cuda.current_stream(device)
        stream.wait_stream(current)
        self._busy.add(device)
        for stage in early:
            landing.launch(device, stage)
        if early:
            current.wait_event(_event(stream))
        landing.defer(device, late)

    def order(self) -> None:
        """Makes all further work on the current streams wait for the copies of late
        tensors. The CPU does not wait.
        """
        if not self._busy:
            return
        torch = sys.modules["torch"]
        if torch.cuda.is_current_stream_capturing():
            raise InvalidError(
                "tierkeep may still copy the state while this CUDA graph is captured: call "
                "Checkpointer.fence() before the capture, and before each replay that changes "
                "tensors of guarded optimizers"
            )
        for landing in self._unordered:
            landing.feed(sys.maxsize)
        for device in self._busy:
            torch.cuda.current_stream(device).wait_event(_event(self._streams[device]))
        self._unordered.clear()

    def settled(self) -> None:
        """Called when no copy is running any more."""
        self._busy.clear()
        self._unordered.clear()

    def _plan(self, address: int, nbytes: int, rows: Sequence[Row]) -> _Plan:
        """Pins what the slot lacks. Reuses its last plan if the state has the same form."""
        self._is_paused = False
        self._note_truncations()
        if (slot := self._slots.get(address)) is None:
            slot = PinnedSlot(address)
        elif not slot.covers(nbytes):
            self._extend(slot, str(rows[0][0].device), nbytes, may_pause=False)
        form = [(at, t.dtype, t.shape, t.device, late and t.stride()) for t, at, _, late in rows]
        key = (nbytes, slot.pinned, form)
        plan = self._plans.get(address)
        if plan is None or plan.key != key:
            torch = sys.modules["torch"]
            # The plan outlives the script's current block, so it must have no inference tensors.
            with torch.inference_mode(False), torch.no_grad():
                plan = self._plans[address] = _Plan(key, address, nbytes, slot, rows)
        return plan


@dataclass(slots=True, eq=False)
class _Stage:
    """Copies to neighbouring places in a slot, from byte `first` on."""

    first: int
    is_late: bool = False
    #: The index of each row, and its range of elements if it takes several copies.
    parts: list[tuple[int, slice | None]] = field(default_factory=list)
    views: list[Any] = field(default_factory=list)
    #: (place in the slot, buffer) for the bytes that go through the buffer for the slot's tail.
    buffered: list[tuple[Any, Any]] = field(default_factory=list)

    def is_full(self, at: int) -> bool:
        """Whether a copy to byte `at` belongs to the next stage."""
        return at - self.first >= _STAGE_BYTES or len(self.parts) >= _STAGE_COPIES

    def sources(self, rows: Sequence[Row]) -> list[Any]:
        """The tensors to copy to `views`."""
        split = {index for index, part in self.parts if part}
        flat = {index: rows[index][0].reshape(-1) for index in split}
        return [flat[index][part] if part else rows[index][0] for index, part in self.parts]

    def finish(self) -> None:
        """Called after the device has written to `views`."""
        for place, buffer in self.buffered:
            place.copy_(buffer)


class _Plan:
    """The copies for one form of the state and one slot. It refers to no tensor of the state."""

    def __init__(
        self, key: object, address: int, nbytes: int, slot: PinnedSlot, rows: Sequence[Row]
    ) -> None:
        torch = sys.modules["torch"]
        self.key, self._pinned, self._tail = key, slot.pinned, None
        memory = (ctypes.c_char * nbytes).from_address(address)
        self.memory = torch.frombuffer(memory, dtype=torch.uint8)
        if slot.covers(nbytes) and (size := nbytes - slot.pinned) > 0:
            self._tail = _tensors.host_buffer(size)
        self.devices = {row[0].device.index for row in rows if row[0].is_cuda}
        self.blocking: list[_Stage] = []
        #: The early and the late stages of each CUDA device.
        self.stages: dict[int, tuple[list[_Stage], list[_Stage]]] = {}
        late: dict[Any, list[int]] = {}
        for index, row in enumerate(rows):
            stages, device = self.blocking, row[0].device
            if device.type == "cuda" and slot.covers(nbytes):
                stages = self.stages.setdefault(device.index, ([], []))[row[3]]
                if row[3]:
                    late.setdefault(device, []).append(index)
            self._add(stages, index, row)
        #: For the rows that are copied after the caller's stream has continued.
        self.proofs = [Proof(rows, indices, self.memory) for indices in late.values()]

    def _add(self, stages: list[_Stage], index: int, row: Row) -> None:
        tensor, offset, size, is_late = row
        for start, end in self._ranges(offset, offset + size):
            # Each stage of a strided tensor would make its own contiguous copy on the device.
            may_begin = start == offset or tensor.is_contiguous()
            if not stages or (may_begin and stages[-1].is_full(start)):
                stages.append(_Stage(start, is_late))
            stage, view = stages[-1], self.memory[start:end]
            if self._tail is not None and start >= self._pinned:
                place, view = view, self._tail[start - self._pinned : end - self._pinned]
                stage.buffered.append((place, view))
            view, item = view.view(tensor.dtype), tensor.element_size()
            is_split = end - start < size
            part = slice((start - offset) // item, (end - offset) // item) if is_split else None
            stage.parts.append((index, part))
            stage.views.append(view if is_split else view.view(tensor.shape))

    def _ranges(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Splits a range of the slot into stages, and at the ends of the pinned pieces."""
        while start < end:
            stop = min(end, start - start % _pinning.PIECE_BYTES + _pinning.PIECE_BYTES)
            stop = min(stop, start + _STAGE_BYTES)
            if start < self._pinned:
                stop = min(stop, self._pinned)
            yield start, stop
            start = stop


class Landing:
    """Running copies, in stages. Each stage has an event at its end."""

    def __init__(
        self, rows: Sequence[Row], plan: _Plan | None, streams: dict[int, Any], checks: _Checks
    ) -> None:
        self.check: SaveCheck | None = None
        self._stages: list[tuple[_Stage, int, Any]] = []
        #: The stages of each device that are not queued yet.
        self._deferred: dict[int, collections.deque[_Stage]] = {}
        #: The address of each of their tensors at the time of the save, by the index of its row.
        self._addresses: dict[int, int] = {}
        #: An error that came after the first copy had started. `wait` raises it once.
        self._failure: BaseException | None = None
        #: Keeps the tensors alive, because memory that torch did not allocate has no other owner.
        self.rows = list(rows)
        self._plan, self._streams, self._checks = plan, streams, checks
        self._lock = threading.RLock()

    @property
    def has_late_rows(self) -> bool:
        """Whether late tensors may still be on their way."""
        return bool(self.rows and self._plan and self._plan.proofs)

    def launch(self, device: int, stage: _Stage) -> None:
        """Queues the copies of a stage."""
        torch, stream = sys.modules["torch"], self._streams[device]
        with torch.cuda.device(device), torch.cuda.stream(stream):
            for index, _ in stage.parts:
                # Keeps torch from reusing the tensor's memory before the copy is done.
                self.rows[index][0].record_stream(stream)
            # One call, because a Python loop takes three times as long to start the copies.
            torch._foreach_copy_(stage.views, stage.sources(self.rows), non_blocking=True)
            self._stages.append((stage, device, _event(stream)))

    def defer(self, device: int, stages: list[_Stage]) -> None:
        """Leaves these stages to `feed`."""
        for index in {index for stage in stages for index, _ in stage.parts}:
            row = self.rows[index]
            # An alias keeps today's memory if the script assigns to `tensor.data`.
            self.rows[index] = (row[0].detach(), *row[1:])
            self._addresses[index] = row[0].data_ptr()
        self._deferred[device] = collections.deque(stages)

    def feed(self, queued_max: int) -> None:
        """Queues deferred stages, until each device has `queued_max` of them running."""
        with self._lock:
            try:
                for device, stages in self._deferred.items():
                    queued = sum(s.is_late for s, on, _ in self._stages if on == device)
                    while stages and queued < queued_max:
                        self._check_storage(stages[0])
                        self.launch(device, stages[0])
                        stages.popleft()
                        queued += 1
            except Exception as failure:
                self.fail(failure)

    def _check_storage(self, stage: _Stage) -> None:
        if any(self.rows[i][0].data_ptr() != self._addresses[i] for i, _ in stage.parts):
            raise InvalidError(
                "the storage of a tensor was resized during its copy: call Checkpointer.fence() "
                "before you free or offload the state"
            )

    def fail(self, failure: BaseException) -> None:
        """Starts no more copies. `wait` still waits for those that have started, because they must
        not arrive after the slot has another owner.
        """
        self._failure, self._deferred = failure, {}
        for device, stream in list(self._streams.items()):
            with contextlib.suppress(RuntimeError):
                self._stages.append((_Stage(0), device, _event(stream)))

    def wait(self, upto: int) -> None:
        """Waits for the stages that begin before byte `upto`. After an exception, a second
        call waits for the rest.
        """
        while entry := self._next(upto):
            stage, device, event = entry
            try:
                _wait(device, event)
            except RuntimeError:
                with self._lock:  # CUDA has stopped working in this process: no copy arrives.
                    self._stages, self._deferred = [], {}
                raise
            stage.finish()
            with self._lock:
                self._stages.remove(entry)

    def _next(self, upto: int) -> tuple[_Stage, int, Any] | None:
        """The next stage to wait for. Late stages are queued in the order of the slot."""
        with self._lock:
            self.feed(_QUEUED_STAGES)
            if self._failure is not None:
                failure, self._failure = self._failure, None
                raise failure
            if not self._stages:
                self.rows = []
            return next((entry for entry in self._stages if entry[0].first < upto), None)

    def changed(self) -> int | None:
        """After all copies have ended: the offset of a tensor that was written to meanwhile.

        Raises:
            WrongCopyError: the slot differs from the device, and no write explains it.
        """
        check, self.check = self.check, None
        if self._plan is None:
            return None
        offsets = (proof.changed() for proof in self._plan.proofs)
        changed = next((offset for offset in offsets if offset is not None), None)
        for tensor, _, _, is_late in check.wrong_rows() if check else ():
            if changed is None or not is_late:
                self._checks.fail(tensor)
        self._checks.is_unclear = changed is not None
        if check and changed is None:
            self._checks.left -= 1
        return changed


def _event(stream: Any) -> Any:
    """An event at the current end of `stream`."""
    # Threads that wait for this event sleep, because the training needs the cores.
    event = sys.modules["torch"].cuda.Event(blocking=True)
    event.record(stream)
    return event


def _wait(device: int, event: Any) -> None:
    if threading.current_thread() is threading.main_thread():
        # Do not block in CUDA here, so that Python's signal handlers can run.
        while not event.query():
            time.sleep(_POLL_SECONDS)
        return
    # The current device of this thread may be another one, and CUDA would create a context there.
    with sys.modules["torch"].cuda.device(device):
        event.synchronize()
