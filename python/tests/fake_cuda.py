"""A simulated CUDA device for machines without a GPU.

Device memory is CPU memory that the simulation tracks and counts. Kernels run at once. A
non-blocking copy from or to pinned memory is only queued, and runs when something waits for it. So
a missing wait always gives wrong bytes.

Not simulated: asynchronous kernels, the caching allocator, several devices, the driver's speed.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

from tierkeep._cuda import Stager
from tierkeep._run import _session

_BASE: Any = torch._C.TensorBase


def _storage(tensor: Any) -> Any:
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


class FakeCuda:
    """The device, and also its runtime (`torch.cuda.cudart()`)."""

    def __init__(self) -> None:
        self.device = torch.device("cuda:0")
        #: The sizes of the live storages on the device and in pinned memory, by their id.
        self._memory: dict[str, dict[int, int]] = {"device": {}, "pinned": {}}
        #: The most bytes of each kind since `reset_peaks`.
        self.peak = {"device": 0, "pinned": 0}
        #: The length of each registered range, by its address.
        self.registered: dict[int, int] = {}
        #: For ranges whose file was truncated: how many of their bytes are still in the file.
        self.intact: dict[int, int] = {}
        self.register_calls = 0
        self.refuses_to_pin = False
        self.lock = threading.RLock()
        self._is_free = threading.Event()
        self._is_free.set()
        self.streams: list[Stream] = []
        self._default, self.thread = Stream(self), threading.local()

    @property
    def current(self) -> Stream:
        return getattr(self.thread, "stream", self._default)

    def allocate(self, kind: str, tensor: Any) -> None:
        storage, sizes = _storage(tensor), self._memory[kind]
        if id(storage) not in sizes:
            sizes[id(storage)] = storage.nbytes()
            weakref.finalize(storage, sizes.pop, id(storage))
            self.peak[kind] = max(self.peak[kind], self.used(kind))

    def used(self, kind: str = "device") -> int:
        return sum(self._memory[kind].values())

    def reset_peaks(self) -> None:
        self.peak = {kind: self.used(kind) for kind in self.peak}

    def holds(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and id(_storage(value)) in self._memory["device"]

    def is_pinned(self, tensor: Any) -> bool:
        low, high = tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes
        for start, size in list(self.registered.items()):
            if low < start + size and start < high:
                assert start <= low, "a copy crosses the start of a registered range"
                assert high <= start + self.intact.get(start, size), "a copy leaves pinned pages"
                return True
        return id(_storage(tensor)) in self._memory["pinned"]

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Inside this block, copies advance only if the main thread waits for them."""
        self._is_free.clear()
        try:
            yield
        finally:
            self._is_free.set()

    def wait_for_turn(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            self._is_free.wait()

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        self.register_calls += 1
        if self.refuses_to_pin or address == 4096:
            return 1
        ranges = list(self.registered.items())
        if any(address < start + length and start < address + size for start, length in ranges):
            return 712
        self.registered[address] = size
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        self.intact.pop(address, None)
        return 0 if self.registered.pop(address, 0) else 713

    def cudaGetErrorString(self, error: int) -> str:
        return f"CUDA error {error}"


class Stream:
    def __init__(self, cuda: FakeCuda) -> None:
        self.cuda = cuda
        self.queue: deque[Callable[[], Any]] = deque()
        cuda.streams.append(self)

    def synchronize(self, until: Event | None = None) -> None:
        with self.cuda.lock:
            while self.queue and not (until and until.has_happened):
                with torch._C.DisableTorchFunction(), _disable_current_modes():
                    self.queue.popleft()()

    def wait_event(self, event: Event) -> None:
        self.queue.append(functools.partial(event.stream.synchronize, event))

    def wait_stream(self, other: Stream) -> None:
        event = Event()
        event.record(other)
        self.wait_event(event)

    @contextlib.contextmanager
    def selected(self) -> Iterator[None]:
        outer, self.cuda.thread.stream = self.cuda.current, self
        is_main = threading.current_thread() is threading.main_thread()
        try:
            # torch's modes apply to one thread each.
            with contextlib.nullcontext() if is_main else _Operators(self.cuda):
                yield
        finally:
            self.cuda.thread.stream = outer


class Event:
    def __init__(self, blocking: bool = False) -> None:
        self.has_happened = self._was_queried = False

    def record(self, stream: Stream) -> None:
        self.stream = stream
        stream.queue.append(functools.partial(setattr, self, "has_happened", True))

    def query(self) -> bool:
        if self._was_queried:
            self.synchronize()
        self._was_queried = True
        return self.has_happened

    def synchronize(self) -> None:
        self.stream.cuda.wait_for_turn()
        self.stream.synchronize(self)


class _Operators(TorchDispatchMode):
    """Queues copies, and puts the results of other operators on the device of their inputs."""

    def __init__(self, cuda: FakeCuda) -> None:
        super().__init__()
        self.cuda, self.is_placed_by_caller = cuda, False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.copy_.default:
            return self._copy(*args)
        if func is torch.ops.aten._foreach_copy_.default:
            for pair in zip(args[0], args[1], strict=True):
                self._copy(*pair, *args[2:])
            return None
        is_kernel = not func.is_view and any(map(self.cuda.holds, tree_leaves(args)))
        if is_kernel:
            self.cuda.current.synchronize()
        result = func(*args, **(kwargs or {}))
        if is_kernel and not self.is_placed_by_caller and not func._schema.is_mutable:
            for tensor in filter(torch.is_tensor, tree_leaves(result)):
                self.cuda.allocate("device", tensor)
        return result

    def _copy(self, target: Any, source: Any, non_blocking: bool = False) -> Any:
        on_host = [one for one in (target, source) if not self.cuda.holds(one)]
        if len(on_host) == 1 and self.cuda.is_pinned(on_host[0]) and non_blocking:
            self.cuda.current.queue.append(functools.partial(_BASE.copy_, target.data, source.data))
            return target
        if len(on_host) < 2:
            self.cuda.current.synchronize()
        return target.copy_(source)


class _Placement(TorchFunctionMode):
    """Handles the calls that name a device, or that read a tensor without an operator."""

    def __init__(self, operators: _Operators) -> None:
        self.operators, self.cuda = operators, operators.cuda

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        cuda, kwargs = self.cuda, dict(kwargs or {})
        if func is _BASE.is_pinned:
            return cuda.is_pinned(args[0])
        if func in (_BASE.tolist, _BASE.numpy) and cuda.holds(args[0]):
            assert func is _BASE.tolist, "numpy cannot read a device's memory"
            cuda.current.synchronize()
        if func in (_BASE.cpu, _BASE.cuda):
            func, args, kwargs = _BASE.to, (args[0], func.__name__), {}
        if func is _BASE.to and args[1:] and isinstance(args[1], str | torch.device):
            kwargs |= dict(zip(("device", "dtype", "non_blocking"), args[1:], strict=False))
            args = args[:1]
        if kwargs.get("device") is None or str(kwargs["device"]) == "meta":
            return func(*args, **kwargs)
        is_for_device, is_pinned = str(kwargs["device"]) != "cpu", kwargs.pop("pin_memory", False)
        if is_pinned and cuda.refuses_to_pin:
            raise RuntimeError("CUDA error: out of memory")
        if func is _BASE.to and is_for_device != cuda.holds(args[0]):
            kwargs["copy"] = True
        self.operators.is_placed_by_caller = True
        try:
            result = func(*args, **{**kwargs, "device": "cpu"})
        finally:
            self.operators.is_placed_by_caller = False
        if is_for_device or is_pinned:
            cuda.allocate("device" if is_for_device else "pinned", result)
        return result


@contextlib.contextmanager
def simulated() -> Iterator[FakeCuda]:
    """Inside this block, "cuda" means the simulated device."""
    cuda = FakeCuda()
    of_tensors = {
        "is_cuda": property(lambda t: t.device.type == "cuda"),
        "is_cpu": property(lambda t: t.device.type == "cpu"),
        "device": property(lambda t: cuda.device if cuda.holds(t) else _BASE.device.__get__(t)),
        "record_stream": lambda tensor, stream: None,
    }
    of_module = {
        "Stream": lambda device=None: Stream(cuda),
        "Event": Event,
        "stream": Stream.selected,
        "current_stream": lambda device=None: cuda.current,
        "device": contextlib.nullcontext,
        "cudart": lambda: cuda,
        "is_current_stream_capturing": lambda: False,
        "synchronize": lambda: [stream.synchronize() for stream in cuda.streams],
    }
    operators = _Operators(cuda)
    with pytest.MonkeyPatch.context() as patch:
        for owner, members in ((torch.Tensor, of_tensors), (torch.cuda, of_module)):
            for name, member in members.items():
                patch.setattr(owner, name, member, raising=False)
        # A Checkpointer may be collected later, and must not call the real driver.
        stagers: list[Any] = []
        patch.setattr(_session, "Stager", lambda: stagers.append(Stager()) or stagers[-1])
        with operators, _Placement(operators):
            try:
                yield cuda
            finally:
                for stager in stagers:
                    stager.pause_pinning()
                    for address in list(stager._slots):
                        stager._slots.pop(address).release()
