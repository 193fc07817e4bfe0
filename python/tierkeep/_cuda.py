"""Copies CUDA tensors into slots of the RAM tier, and from a checkpoint back to the devices. Uses
pinned memory and a side stream for each device.

Saving: each slot is registered with CUDA once, and every tensor is copied by DMA straight to its
place in the slot. The copy waits for the work that the caller's stream already has. In turn, the
caller's stream waits for the copy of the tensors that any code may change after `save`. The other
tensors are called late: they belong to guarded optimizers, and only the optimizer's stream waits
for them (`Stager.order`). The CPU waits for neither, except with `capture="now"`.

Restoring: tensors are read in groups into one of two pinned buffers, and checked, while the other
buffer is copied to the device.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from tierkeep.errors import InvalidError

if TYPE_CHECKING:
    from tierkeep._restore._builder import Key

logger = logging.getLogger("tierkeep")

# cudaHostRegisterPortable: for all devices of this process.
_PORTABLE = 1

# cudaErrorHostMemoryNotRegistered.
_NOT_REGISTERED = 713

# A restore holds two buffers of this size (or of the largest tensor, if that is larger). A group
# costs about 0.2 ms beside its bytes; 32 MiB take about 3 ms to read and check.
_GROUP_BYTES = 32 << 20

# A large state has at most this many groups, because the core goes through all tensors and
# chunks for each group.
_GROUPS_MAX = 256

# A save copies stages of this size, because the core takes the checksums of one stage at a time.
_STAGE_BYTES = 128 << 20

# How often the main thread looks at an event: often enough that nobody notices the delay.
_POLL_SECONDS = 0.0002

# Each tensor in a buffer begins at a multiple of this. This is a cache line, and fits any dtype.
_ALIGN = 64

#: What `Stager.bring` gets for each tensor: (tensor, its first byte in the slot,
#: bytes, whether it is late).
Row = tuple[Any, int, int, bool]


class Stager:
    """Copies tensors of any CUDA device into slots."""

    def __init__(self) -> None:
        self._streams: dict[int, Any] = {}
        #: Maps the address of a slot to the form of its tensors and to views of their places.
        self._views: dict[int, tuple[list[Any], list[Any]]] = {}
        #: Maps a device to the event at the end of its last copy of late tensors.
        self._late: dict[int, Any] = {}
        self._told = False
        self._lock = threading.Lock()

    # -- slots -------------------------------------------------------------------------------

    def pin(self, device: str, address: int, nbytes: int) -> bool:
        """Registers a slot with CUDA. Returns False if CUDA refuses: copies into the slot
        still work, but take longer.
        """
        torch = sys.modules["torch"]
        # The CUDA runtime creates a context on the current device, so make that the
        # device of the tensors.
        with torch.cuda.device(device):
            try:
                error = torch.cuda.cudart().cudaHostRegister(address, nbytes, _PORTABLE)
                why = torch.cuda.cudart().cudaGetErrorString(error) if int(error) else None
            except RuntimeError as raised:
                why = str(raised).splitlines()[0]
            if why is not None:
                _take_error(torch, device)
        if why is not None and not self._told:
            self._told = True
            logger.warning(
                "%.1f MiB of RAM for saves could not be pinned (%s), so saves of CUDA tensors take "
                "longer",
                nbytes / 2**20,
                why,
            )
        return why is None

    def unpin(self, device: str, address: int) -> bool:
        """Unregisters a slot. Returns False if CUDA may still know it."""
        with self._lock:
            self._views.pop(address, None)
        torch = sys.modules.get("torch")
        if torch is None:
            return False  # The interpreter is ending.
        with torch.cuda.device(device):
            error = int(torch.cuda.cudart().cudaHostUnregister(address))
            if error:
                _take_error(torch, device)
        return error in (0, _NOT_REGISTERED)

    # -- one save ----------------------------------------------------------------------------

    def bring(self, address: int, nbytes: int, rows: Sequence[Row]) -> Landing:
        """Starts to copy each tensor to its place in the slot. Late tensors come last."""
        torch = sys.modules["torch"]
        views = self._views_of(torch, address, nbytes, rows)
        pairs = list(zip(rows, views, strict=True))
        landing = Landing(rows)
        try:
            for device in sorted({row[0].device.index for row in rows}):
                here = [pair for pair in pairs if pair[0][0].device.index == device]
                self._bring(torch, device, here, landing)
        except BaseException as failure:
            # Copies that have started must not arrive after the slot has another owner, so
            # `Landing` waits for them even after an error.
            landing.failure = failure
            for device, stream in self._streams.items():
                with contextlib.suppress(RuntimeError):
                    landing.add(torch, device, stream, 0)
        return landing

    def _bring(
        self, torch: Any, device: int, pairs: Sequence[tuple[Row, Any]], landing: Landing
    ) -> None:
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)
        stream, current = self._streams[device], torch.cuda.current_stream(device)
        stream.wait_stream(current)
        event = None
        with torch.cuda.stream(stream), torch.no_grad():
            for late in (False, True):
                for stage in _stages([pair for pair in pairs if pair[0][3] == late]):
                    tensors = [row[0] for row, _ in stage]
                    # One call, because a Python loop takes three times as long to start the copies.
                    torch._foreach_copy_([view for _, view in stage], tensors, non_blocking=True)
                    for tensor in tensors:
                        # Keeps torch from reusing the tensor's memory before the copy is done.
                        tensor.record_stream(stream)
                    event = landing.add(torch, device, stream, stage[0][0][1])
                if not late and event is not None:
                    current.wait_event(event)
        # Copies on one stream end in order. So after the last one, all are done.
        self._late[device] = event

    def order(self) -> None:
        """Makes all further work on the current streams wait for the copies of late
        tensors. The CPU does not wait.
        """
        if not self._late:
            return
        torch = sys.modules["torch"]
        if torch.cuda.is_current_stream_capturing():
            raise InvalidError(
                "tierkeep may still copy the state while this CUDA graph is captured: call "
                "Checkpointer.fence() before the capture, and before each replay that changes "
                "tensors of guarded optimizers"
            )
        for device, event in self._late.items():
            torch.cuda.current_stream(device).wait_event(event)

    def settled(self) -> None:
        """Called when no copy is running any more."""
        self._late.clear()

    def _views_of(self, torch: Any, address: int, nbytes: int, rows: Sequence[Row]) -> list[Any]:
        """The tensors' places in the slot, as tensors. Kept for the next save, which reuses them if
        the state has the same form.
        """
        form = [(offset, size, t.dtype, t.shape) for t, offset, size, _ in rows]
        with self._lock:
            kept = self._views.get(address)
            if kept is not None and kept[0] == form:
                return kept[1]
        memory = (ctypes.c_char * nbytes).from_address(address)
        # The views outlive the script's current block. If that is an inference-mode block, new
        # tensors would be inference tensors, so turn the mode off.
        with torch.inference_mode(False), torch.no_grad():
            whole = torch.frombuffer(memory, dtype=torch.uint8)
            views = [
                whole[offset : offset + size].view(dtype).view(shape)
                for offset, size, dtype, shape in form
            ]
        with self._lock:
            self._views[address] = (form, views)
        return views


class Landing:
    """Running copies, in stages. Each stage has the first byte that it writes,
    and an event at its end.
    """

    def __init__(self, rows: Sequence[Row]) -> None:
        self._stages: list[tuple[int, int, Any]] = []
        #: An error that came after the first copy had started. `wait` raises it once.
        self.failure: BaseException | None = None
        # Keeps the tensors alive, because memory that torch did not allocate has no other owner.
        self._rows = rows

    def add(self, torch: Any, device: int, stream: Any, first: int) -> Any:
        """Ends a stage at the current end of `stream`. Returns its event."""
        # Threads that wait for this event sleep, because the training needs the cores.
        event = torch.cuda.Event(blocking=True)
        event.record(stream)
        self._stages.append((first, device, event))
        return event

    def wait(self, upto: int) -> None:
        """Waits for the stages that begin before byte `upto`. After an exception, a second
        call waits for the rest.
        """
        if self.failure is not None:
            failure, self.failure = self.failure, None
            raise failure
        for stage in [stage for stage in self._stages if stage[0] < upto]:
            try:
                _wait(stage[1], stage[2])
            except RuntimeError:
                self._stages.clear()  # CUDA has stopped working in this process: no copy arrives.
                raise
            self._stages.remove(stage)


def _wait(device: int, event: Any) -> None:
    if threading.current_thread() is threading.main_thread():
        # Do not block in CUDA here, so that Python's signal handlers can run.
        while not event.query():
            time.sleep(_POLL_SECONDS)
        return
    # The current device of this thread may be another one, and CUDA would create a context there.
    with sys.modules["torch"].cuda.device(device):
        event.synchronize()


def _take_error(torch: Any, device: str) -> None:
    """Clears the error of a call that CUDA refused. CUDA keeps this error for the next launch of
    this thread, so this function launches something.
    """
    with contextlib.suppress(RuntimeError):
        torch.ones(1, device=device)


def _stages(pairs: Sequence[tuple[Row, Any]]) -> Iterator[Sequence[tuple[Row, Any]]]:
    """Divides the tensors into stages of neighbours, so that the core can take the checksums of one
    stage while the next one is copied.
    """
    begin = 0
    for at, (row, _) in enumerate(pairs):
        if row[1] + row[2] - pairs[begin][0][1] >= _STAGE_BYTES or at + 1 == len(pairs):
            yield pairs[begin : at + 1]
            begin = at + 1


# -- restoring -------------------------------------------------------------------------------


def land(wanted: dict[Key, list[Any]]) -> Iterator[Sequence[tuple[Key, Any]]]:
    """Copies tensors of a checkpoint into tensors on devices. Yields the turns of one
    `Found.read`, with targets in pinned memory. The copy of a turn to the devices starts when
    the next turn is requested.
    """
    torch = sys.modules["torch"]
    groups = list(_groups({name: _size(lives[0]) for name, lives in wanted.items()}))
    room = max(sum(_room(size) for _, size in group) for group in groups)
    buffers = [
        torch.empty(room, dtype=torch.uint8, device="cpu", pin_memory=True)
        for _ in range(min(2, len(groups)))
    ]
    on_their_way: list[list[Any]] = [[] for _ in buffers]
    for turn, group in enumerate(groups):
        buffer, events = buffers[turn % 2], on_their_way[turn % 2]
        while events:
            events.pop().synchronize()
        at, targets = 0, []
        for name, size in group:
            live = wanted[name][0]
            view = buffer[at : at + size].view(live.dtype).view(live.shape)
            targets.append((name, view))
            at += _room(size)
        yield targets
        devices = set()
        with torch.no_grad():
            for name, view in targets:
                for live in wanted[name]:
                    live.detach().copy_(view, non_blocking=True)
                    devices.add(live.device)
        for device in devices:
            event = torch.cuda.Event(blocking=True)
            event.record(torch.cuda.current_stream(device))
            events.append(event)
    for events in on_their_way:
        for event in events:
            event.synchronize()


def _size(tensor: Any) -> int:
    return int(tensor.numel()) * int(tensor.element_size())


def _room(size: int) -> int:
    return -(-size // _ALIGN) * _ALIGN


def _groups(sizes: dict[Key, int]) -> Iterator[list[tuple[Key, int]]]:
    """Divides the tensors into groups of neighbours, each up to the size limit and
    with at least one tensor.
    """
    most = max(_GROUP_BYTES, sum(sizes.values()) // _GROUPS_MAX)
    group: list[tuple[Key, int]] = []
    total = 0
    for name, size in sizes.items():
        if group and total + _room(size) > most:
            yield group
            group, total = [], 0
        group.append((name, size))
        total += _room(size)
    if group:
        yield group
