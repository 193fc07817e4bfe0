"""Copies tensors from NVIDIA GPUs into a pinned slot, by DMA on a side stream.

The copies wait for the work that the caller's stream already has. In turn, the caller's stream
waits for the copies of the tensors that any code may change after `save`. For late tensors, only
the optimizer's stream waits (`Download.order`). The CPU waits for neither.

A GPU's copy engine stays with one stream while that has a copy ready, so the script's own
downloads, such as `loss.item()`, would wait for the complete state. Late tensors therefore go in
short stages with a tiny kernel after each. Only a few of these stages are queued at a time, and
the core's thread adds more as they end.
"""

from __future__ import annotations

import collections
import contextlib
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tierkeep._device import memory, plan
from tierkeep._device.cuda import driver, pinning
from tierkeep._device.plan import Copy, Part
from tierkeep.errors import InvalidError

# The core takes the checksums of this many bytes at a time.
_STAGE_BYTES = 128 << 20
# The script's own download waits for one such stage, which takes under a millisecond.
_LATE_STAGE_BYTES = 32 << 20

# The queued stages of one GPU last about 10 ms, twice as long as a thread waits for the GIL.
# Together they stay below the 1,000 or so launches after which a stream blocks its caller.
_QUEUED_STAGES = 16
_STAGE_PARTS = 48

# How often the main thread looks at an event: often enough that nobody notices the delay.
_POLL_SECONDS = 0.0002


class Stage(NamedTuple):
    """Copies to neighbouring places in a slot, from byte `first` on."""

    first: int
    is_late: bool = False
    #: The index of each copy, and its range of elements if it has several parts.
    sources: Sequence[tuple[int, slice | None]] = ()
    targets: Sequence[Any] = ()
    #: (place in the slot, buffer) for the bytes that go through the buffer for the slot's tail.
    buffered: Sequence[tuple[Any, Any]] = ()


class Stages:
    """The stages for one form of the state and one slot. It refers to no tensor of the state."""

    def __init__(self, copies: Sequence[Copy], slot: Any, pinned: int) -> None:
        self._slot, self._pinned = slot, pinned
        self._tail = memory.host_buffer(len(slot) - pinned) if len(slot) > pinned else None
        parts: dict[tuple[int, bool], list[tuple[Part, bool]]] = {}
        for index, (tensor, offset, size, is_late) in enumerate(copies):
            part = Part(index, offset, offset + size), tensor.is_contiguous()
            parts.setdefault((tensor.device.index, is_late), []).append(part)
        self.early: dict[int, list[Stage]] = {}
        self.late: dict[int, list[Stage]] = {}
        for (gpu, is_late), own in parts.items():
            stage_bytes = _LATE_STAGE_BYTES if is_late else _STAGE_BYTES
            limits = plan.Limits(stage_bytes, _STAGE_PARTS, pinning.PIECE_BYTES, pinned)
            stages = [self._stage(one, copies) for one in plan.stages(own, limits)]
            (self.late if is_late else self.early)[gpu] = stages

    def _stage(self, parts: list[Part], copies: Sequence[Copy]) -> Stage:
        sources, targets, buffered = [], [], []
        for index, start, end in parts:
            tensor, offset, size, _ = copies[index]
            view = self._slot[start:end]
            if self._tail is not None and start >= self._pinned:
                place, view = view, self._tail[start - self._pinned : end - self._pinned]
                buffered.append((place, view))
            view, item = view.view(tensor.dtype), tensor.element_size()
            is_split = end - start < size
            elements = slice((start - offset) // item, (end - offset) // item) if is_split else None
            sources.append((index, elements))
            targets.append(view if is_split else view.view(tensor.shape))
        return Stage(parts[0].start, copies[parts[0].copy].is_late, sources, targets, buffered)


class SideStream:
    """The stream on which one GPU copies."""

    def __init__(self, gpu: int) -> None:
        self.gpu = gpu
        # The tiny kernels must not wait for those of training. torch also takes the stream for a
        # graph's capture from its other pool.
        self.stream = sys.modules["torch"].cuda.Stream(gpu, priority=-1)

    @contextlib.contextmanager
    def selected(self) -> Iterator[None]:
        """Makes this the current stream of any thread."""
        with driver.calling(self.gpu), sys.modules["torch"].cuda.stream(self.stream):
            yield


class Download:
    """The running copies of one save. Each stage has an event at its end."""

    def __init__(
        self, copies: Sequence[Copy], stages: Stages, streams: dict[int, SideStream]
    ) -> None:
        #: Keeps the tensors alive, because memory that torch did not allocate has no other owner.
        self._tensors = [copy.tensor for copy in copies]
        self._stages, self._streams = stages, streams
        self._running: list[tuple[Stage, int, Any]] = []
        #: The late stages of each GPU that are not queued yet.
        self._deferred: dict[int, collections.deque[Stage]] = {}
        #: The address of each of their tensors at the time of the save, by its index.
        self._addresses: dict[int, int] = {}
        #: An error that came after the first copy had started. `wait` raises it once.
        self._failure: BaseException | None = None
        self._lock = threading.RLock()

    def start_early(self) -> None:
        """Queues the copies of the tensors that are not late."""
        for gpu, side in self._streams.items():
            side.stream.wait_stream(_current(gpu))
            with side.selected():
                for stage in self._stages.early.get(gpu, ()):
                    self._launch(side, stage)

    def order_early(self) -> None:
        """Makes the current streams wait for those copies."""
        for gpu in self._stages.early:
            _current(gpu).wait_event(_event(self._streams[gpu].stream))

    def start_late(self) -> None:
        """Queues the first copies of late tensors, behind all that the current streams have."""
        for gpu, side in self._streams.items():
            side.stream.wait_stream(_current(gpu))
        for gpu, stages in self._stages.late.items():
            for index in {index for stage in stages for index, _ in stage.sources}:
                # An alias keeps today's memory if the script assigns to `tensor.data`.
                self._tensors[index] = alias = self._tensors[index].detach()
                self._addresses[index] = alias.data_ptr()
            self._deferred[gpu] = collections.deque(stages)
        self._feed(_QUEUED_STAGES)

    def order(self) -> None:
        """Makes all further work on the current streams wait for the copies of late tensors."""
        self._feed(sys.maxsize)
        for gpu, side in self._streams.items():
            _current(gpu).wait_event(_event(side.stream))

    @property
    def is_running(self) -> bool:
        """False once `wait` has seen all copies end."""
        return bool(self._tensors)

    def _launch(self, side: SideStream, stage: Stage) -> None:
        tensors = self._tensors
        for index, _ in stage.sources:
            # Keeps torch from reusing the tensor's memory before the copy is done.
            tensors[index].record_stream(side.stream)
        split = {index for index, part in stage.sources if part}
        flat = {index: tensors[index].reshape(-1) for index in split}
        sources = [flat[index][part] if part else tensors[index] for index, part in stage.sources]
        # One call, because a Python loop takes three times as long to start the copies.
        sys.modules["torch"]._foreach_copy_(stage.targets, sources, non_blocking=True)
        self._running.append((stage, side.gpu, _event(side.stream)))

    def _feed(self, queued_max: int) -> None:
        """Queues deferred stages, until each GPU has `queued_max` of them running."""
        with self._lock:
            try:
                for gpu, stages in self._deferred.items():
                    queued = sum(stage.is_late for stage, on, _ in self._running if on == gpu)
                    if count := max(0, min(len(stages), queued_max - queued)):
                        self._launch_late(self._streams[gpu], stages, count)
            except Exception as failure:
                self.fail(failure)

    def _launch_late(self, side: SideStream, stages: collections.deque[Stage], count: int) -> None:
        with side.selected():
            for _ in range(count):
                indices = (index for index, _ in stages[0].sources)
                if any(self._tensors[at].data_ptr() != self._addresses[at] for at in indices):
                    raise InvalidError(
                        "the storage of a tensor was resized during its copy: call "
                        "Checkpointer.fence() before you free or offload the state"
                    )
                self._launch(side, stages[0])
                stages.popleft()
                sys.modules["torch"].cuda._sleep(0)  # The tiny kernel. It needs no memory.

    def fail(self, failure: BaseException) -> None:
        """Starts no more copies. `wait` still waits for those that have started, because they must
        not arrive after the slot has another owner.
        """
        self._failure, self._deferred = failure, {}
        for gpu, side in self._streams.items():
            with contextlib.suppress(RuntimeError):
                self._running.append((Stage(0), gpu, _event(side.stream)))

    def wait(self, upto: int) -> None:
        """Waits for the stages that begin before byte `upto`. After an exception, a second
        call waits for the rest.
        """
        while entry := self._next(upto):
            stage, gpu, event = entry
            _wait(gpu, event)
            for place, buffer in stage.buffered:
                place.copy_(buffer)
            with self._lock:
                self._running = [other for other in self._running if other is not entry]

    def _next(self, upto: int) -> tuple[Stage, int, Any] | None:
        """The next stage to wait for. Late stages are queued in the order of the slot."""
        with self._lock:
            self._feed(_QUEUED_STAGES)
            if self._failure is not None:
                failure, self._failure = self._failure, None
                raise failure
            if not self._running:
                self._tensors = []
            return next((entry for entry in self._running if entry[0].first < upto), None)


@contextlib.contextmanager
def reading(streams: dict[int, SideStream]) -> Iterator[None]:
    """In this block, any thread can read what the current streams had computed before
    `Download.start_late`, and does not wait for the training that was queued since.
    """
    with contextlib.ExitStack() as stack:
        for side in streams.values():
            stack.enter_context(side.selected())
            _wait(side.gpu, _event(side.stream))
        yield


def wait_for_current_stream(gpu: int) -> None:
    """Waits for the kernels that this thread has queued."""
    _wait(gpu, _event(_current(gpu)))


def _current(gpu: int) -> Any:
    return sys.modules["torch"].cuda.current_stream(gpu)


def _event(stream: Any) -> Any:
    """An event at the current end of `stream`."""
    # Threads that wait for this event sleep, because the training needs the cores.
    event = sys.modules["torch"].cuda.Event(blocking=True)
    event.record(stream)
    return event


def _wait(gpu: int, event: Any) -> None:
    with driver.calling(gpu):
        if threading.current_thread() is not threading.main_thread():
            event.synchronize()
            return
        # Do not block in CUDA here, so that Python's signal handlers can run.
        while not event.query():
            time.sleep(_POLL_SECONDS)
