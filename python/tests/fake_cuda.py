"""Simulated CUDA devices for machines without a GPU.

Device memory is CPU memory that the simulation tracks and counts. Elementwise kernels, a few others
and non-blocking copies from or to pinned memory are only queued, and run when something waits for
them. So a missing wait always gives wrong bytes. Other kernels first run their stream's queue.

torch initialises the devices lazily, with its own code. The backend "nccl" is gloo with NCCL's
rules: a rank may only use its own device, and objects travel through the current one.

Registered memory is really pinned if the kernel allows it, and pinning takes time. As with torch's
allocator, a download reads other bytes if its source was freed without `record_stream`.

The driver's functions are callbacks. It runs tierkeep's own kernels from their source, which the C
compiler builds for the host, one thread of a block after the other.

Not simulated: graphs, kernels in other threads, the speed of copies.

A copy of this file named `sitecustomize.py` on `PYTHONPATH` gives every process the devices.
`FAKE_CUDA_DEVICES` then sets their number, and `FAKE_CUDA_FAULT` one of `FAULTS` or `CONDITIONS`.
"""

from __future__ import annotations

import atexit
import bisect
import contextlib
import ctypes
import functools
import hashlib
import mmap
import os
import struct
import subprocess
import tempfile
import threading
import time
import traceback
import types
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch._dynamo  # Its import needs the real classes.
import torch.distributed as dist
from torch._subclasses import FakeTensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from tierkeep._device import Devices, sums
from tierkeep._device.cuda import driver
from tierkeep._run import _session

#: Defects of asynchronous work on the last device. Blocking copies stay correct.
FAULTS = (
    "lost download",
    "flipped bit",
    "short upload",
    "failing upload",
    "early event",
    "ignored wait",
    "wrong kernel",
)
#: States of a healthy machine. The first two concern the last device.
CONDITIONS = ("full", "busy", "no pinning", "old driver")

_BASE: Any = torch._C.TensorBase
_QUEUED_KERNELS = {"cat", "clone", "fill_", "mm", "sum", "zero_"}
# A launch blocks if so many are queued.
_QUEUE_MAX = 1024
#: Each byte of device memory that the allocator has given to somebody else.
FREED = 0xDB
_LIBC = ctypes.CDLL(None, use_errno=True)


def _storage(tensor: Any) -> Any:
    with torch._C.DisableTorchFunction():
        return tensor.untyped_storage()


@contextlib.contextmanager
def unsimulated() -> Iterator[None]:
    with torch._C.DisableTorchFunction(), _disable_current_modes(), torch._C._DisableAutocast():
        yield


def _syscall(*words: int) -> int:
    if (result := _LIBC.syscall(*map(ctypes.c_long, words))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


class PinnedPages:
    """A registered buffer of io_uring. The kernel pins its pages as it does for NVIDIA's driver, so
    a write goes to them even if they have left their file.
    """

    SETUP, ENTER, REGISTER = 425, 426, 427
    READ_FIXED, ENTRIES_OFFSET = 4, 0x10000000

    def __init__(self, address: int, size: int) -> None:
        self.range = range(address, address + size)
        params, buffer = (ctypes.c_uint32 * 30)(), (ctypes.c_size_t * 2)(address, size)
        with contextlib.ExitStack() as stack:
            self._fd = _syscall(self.SETUP, 1, ctypes.addressof(params))
            stack.callback(os.close, self._fd)
            _syscall(self.REGISTER, self._fd, 0, ctypes.addressof(buffer), 1)
            stack.callback(_syscall, self.REGISTER, self._fd, 1, 0, 0)
            self._ring = stack.enter_context(mmap.mmap(self._fd, mmap.PAGESIZE))
            self._entry = stack.enter_context(mmap.mmap(self._fd, 64, offset=self.ENTRIES_OFFSET))
            self.close = stack.pop_all().close
        # Offsets into the ring, from `struct io_uring_params`.
        self._sent, self._received, self._results = params[11], params[20], params[25]
        self._count = 0

    def write(self, address: int, source: int, size: int) -> None:
        with open(os.memfd_create("device"), "wb", buffering=0) as device:
            device.write((ctypes.c_char * size).from_address(source))
            request = (self.READ_FIXED, device.fileno(), 0, address, size)
            struct.pack_into("B3xiQQI", self._entry, 0, *request)
            result = self._results + 16 * (self._count % 2) + 8
            self._count += 1
            struct.pack_into("I", self._ring, self._sent, self._count)
            _syscall(self.ENTER, self._fd, 1, 1, 1, 0, 0)
        assert struct.unpack_from("i", self._ring, result) == (size,)
        struct.pack_into("I", self._ring, self._received, self._count)


#: A warp's lanes run from the last to the first, so a shuffle finds what a later lane has left.
_INTERPRETER = """
#define KERNEL static
#define __device__
#define __align__(bytes) __attribute__((aligned(bytes)))
typedef unsigned long long number;
static __thread struct { unsigned x; } threadIdx, blockIdx;
static __thread number shuffled[32][32];
static __thread int shuffles;
static number __shfl_down_sync(unsigned mask, number value, int distance) {
    number* lanes = shuffled[shuffles++];
    int lane = threadIdx.x % 32;
    lanes[lane] = value;
    return lane + distance < 32 ? lanes[lane + distance] : value;
}
static void atomicAdd(number* sum, number term) { *sum += term; }
#include "kernels.cu"
#define GRID for (blockIdx.x = 0; blockIdx.x < blocks; blockIdx.x++) \\
    for (threadIdx.x = threads; shuffles = 0, threadIdx.x--;)
void run_sums(int blocks, int threads, struct { u64 *out, *rows, *columns, n; Tensors of; }* it) {
    GRID sums(it->out, it->rows, it->columns, it->n, it->of);
}
void run_scatter(int blocks, int threads, const struct { u8* buffer; Ranges of; }* it) {
    GRID scatter(it->buffer, it->of);
}
"""
_KERNELS = Path(driver.__file__).with_name("kernels.cu")
#: The name of each kernel by its handle, and the bytes of its arguments.
_ARGUMENTS = {1: ("sums", [8, 8, 8, 8, 3840]), 2: ("scatter", [8, 3840])}
_OWN_STREAM = 2


@functools.cache
def _interpreter() -> Any:
    name = hashlib.sha256(_INTERPRETER.encode() + _KERNELS.read_bytes()).hexdigest()[:16]
    built = Path(tempfile.gettempdir(), f"fake-cuda-{os.getuid()}-{name}.so")
    if not built.exists():
        own = built.with_suffix(f".{os.getpid()}")
        command = [
            "cc",
            "-O2",
            "-w",
            "-shared",
            "-fPIC",
            f"-I{_KERNELS.parent}",
            "-xc",
            "-",
            "-o",
            own,
        ]
        subprocess.run(command, input=_INTERPRETER, text=True, check=True)
        own.rename(built)
    return ctypes.CDLL(str(built))


def _callback(method: Callable[..., Any]) -> Any:
    """A function of the driver as C sees it. It takes 64-bit numbers, or 32 if annotated so."""
    kinds = [one for name, one in method.__annotations__.items() if name != "return"]
    arguments = [ctypes.c_uint if kind == "Small" else ctypes.c_void_p for kind in kinds]

    def call(*values: Any) -> int:
        try:
            return method(*values) or 0
        except Exception:
            traceback.print_exc()
            return 999

    return ctypes.CFUNCTYPE(ctypes.c_int, *arguments)(call)


Small = int


class Driver:
    """What tierkeep calls of `libcuda`. A context is the number of its device plus one."""

    def __init__(self, cuda: FakeCuda) -> None:
        self.cuda = cuda
        #: The calls that have started a kernel or a copy.
        self.launches = 0
        self._pinned: dict[int, int] = {}
        self._threads: dict[int, types.SimpleNamespace] = {}
        for name in filter(lambda name: name.startswith("cu"), vars(Driver)):
            setattr(self, name, _callback(getattr(self, name)))

    @property
    def thread(self) -> types.SimpleNamespace:
        """Python forgets its own thread-local values between two calls from a foreign thread."""
        new = types.SimpleNamespace(contexts=[], mode=0)
        return self._threads.setdefault(threading.get_ident(), new)

    def cuThreadExchangeStreamCaptureMode(self, mode: int) -> None:
        value = ctypes.c_int.from_address(mode)
        self.thread.mode, value.value = value.value, self.thread.mode

    def cuDeviceGet(self, out: int, index: Small) -> None:
        ctypes.c_int.from_address(out).value = index

    def cuDevicePrimaryCtxRetain(self, out: int, index: Small) -> None:
        ctypes.c_void_p.from_address(out).value = self.cuda.use(index) + 1

    def cuCtxPushCurrent_v2(self, context: int) -> None:
        self.thread.contexts.append(context)

    def cuCtxPopCurrent_v2(self, out: int) -> None:
        self.thread.contexts.pop()

    def cuModuleLoadData(self, out: int, code: int) -> int:
        assert self.thread.contexts and b".entry sums" in ctypes.string_at(code)
        return 222 * (self.cuda.fault == "old driver")

    def cuModuleGetFunction(self, out: int, module: int, name: int) -> None:
        ctypes.c_void_p.from_address(out).value = 1 + (ctypes.string_at(name) == b"scatter")

    def cuMemHostRegister_v2(self, address: int, size: int, flags: Small) -> int:
        if not self.cuda.refuses_to_pin:
            self._pinned[address] = size
        return int(self.cuda.refuses_to_pin)

    def cuMemHostUnregister(self, address: int) -> None:
        del self._pinned[address]

    def cuMemHostGetDevicePointer_v2(self, out: int, address: int, flags: Small) -> None:
        assert address in self._pinned
        ctypes.c_void_p.from_address(out).value = address

    def cuMemcpyHtoDAsync_v2(self, target: int, source: int, size: int, stream: int) -> int:
        assert stream == _OWN_STREAM
        self.launches += 1
        self.cuda.copied["to device"] += size
        self._own().append(lambda: ctypes.memmove(target, source, size // self._shortened()))
        return 700 * self.cuda.has("failing upload", self.thread.contexts[-1] - 1)

    def cuStreamSynchronize(self, stream: int) -> None:
        while self._own():
            self._own().pop(0)()

    def cuLaunchKernel(
        self,
        kernel: int,
        blocks: Small,
        _y: Small,
        _z: Small,
        threads: Small,
        _rows: Small,
        _planes: Small,
        _shared: Small,
        stream: int,
        arguments: int,
        _options: int,
    ) -> None:
        name, sizes = _ARGUMENTS[kernel]
        pointers = (ctypes.c_void_p * len(sizes)).from_address(arguments)
        values = bytearray(b"".join(map(ctypes.string_at, pointers, sizes)))
        run = getattr(_interpreter(), f"run_{name}")
        self.launches += 1
        if stream == _OWN_STREAM:
            lengths = memoryview(values).cast("I")[5::4]
            for at in range(blocks):
                self.cuda.copied["to device"] += lengths[at]
                lengths[at] //= self._shortened()
            self._own().append(functools.partial(run, blocks, threads, bytes(values)))
            return
        # torch's allocator gives freed memory only to later kernels of the stream.
        kept = self.cuda.storages_at(memoryview(values).cast("Q"))
        queue = self.cuda.streams[stream - _OWN_STREAM - 1]
        assert queue.index == self.thread.contexts[-1] - 1
        if self.cuda.fault != "wrong kernel":
            queue.launch(lambda _: run(blocks, threads, bytes(values)), kept)

    def _own(self) -> list[Callable[[], Any]]:
        """The queue of this thread's own stream."""
        return vars(self.thread).setdefault("queue", [])

    def _shortened(self) -> int:
        return 1 + self.cuda.has("short upload", self.thread.contexts[-1] - 1)


class FakeCuda:
    """The devices, and also their runtime (`torch.cuda.cudart()`)."""

    def __init__(self, count: int, fault: str | None) -> None:
        assert fault in (None, *FAULTS, *CONDITIONS), f"unknown fault {fault!r}"
        self.type, self.count, self.fault = "cuda", count, fault
        #: The devices that this process has used. Each would cost hundreds of megabytes.
        self.contexts: set[int] = set()
        #: The device of this rank, if its process group is NCCL's.
        self.nccl_device: int | None = None
        self.generators = tuple(Generator() for _ in range(count))
        self._devices: dict[int, int] = {}
        #: The sizes of the live storages on the device and in pinned memory, by their id.
        self._memory: dict[str, dict[int, int]] = {"device": {}, "pinned": {}}
        #: The most bytes of each kind since `reset_peaks`.
        self.peak = {"device": 0, "pinned": 0}
        #: The bytes that were copied between the host and the devices.
        self.copied = {"to host": 0, "to device": 0}
        #: The length of each registered range, by its address.
        self.registered: dict[int, int] = {}
        #: For ranges whose file was truncated: how many of their bytes are still in the file.
        self.intact: dict[int, int] = {}
        #: Those of the ranges that the kernel has agreed to pin.
        self.pages: dict[int, PinnedPages] = {}
        #: As measured on an H200.
        self.pin_seconds_per_gb = 0.1
        self._driver_lock = threading.Lock()
        #: The streams that the allocator waits for before it reuses a storage, by its id.
        self._users: dict[int, set[Stream]] = {}
        #: The last queued download of each storage on any other stream.
        self._reads: Any = weakref.WeakValueDictionary()
        self.register_calls = 0
        self.refuses_to_pin = fault == "no pinning"
        self.lock = threading.RLock()
        self._is_free = threading.Event()
        self._is_free.set()
        self.streams: list[Stream] = []
        self._defaults = [Stream(self, index) for index in range(count)]
        self.thread = _Thread()
        self.driver = Driver(self)
        #: Whether some thread captures a graph, during which only relaxed threads may wait.
        self.is_capturing = False
        self._storages: Any = weakref.WeakValueDictionary()

    def index(self, device: Any = None) -> int:
        """The number of a device, in any form that torch accepts. Initialises CUDA."""
        torch.cuda.init()
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        if index is not None and index >= self.count:
            raise RuntimeError("CUDA error: invalid device ordinal")
        return self.thread.device if index is None else index

    def use(self, device: Any = None) -> int:
        """As `index`, for a call that needs a context on the device."""
        if self.has("busy", index := self.index(device)):
            raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")
        self.contexts.add(index)
        return index

    def has(self, fault: str, index: int) -> bool:
        return self.fault == fault and index == self.count - 1

    def current_stream(self, device: Any = None) -> Stream:
        return self.thread.streams.get(index := self.index(device), self._defaults[index])

    def set_device(self, device: Any) -> None:
        self.thread.device = self.use(device)

    def synchronize(self, device: Any = None) -> None:
        for stream in self.streams:
            if stream.index == self.use(device):
                stream.synchronize()

    def allocate(self, tensor: Any, index: int | None) -> None:
        """Puts `tensor` on a device, or else into pinned memory."""
        kind = "pinned" if index is None else "device"
        storage, sizes = _storage(tensor), self._memory[kind]
        if id(storage) not in sizes:
            if index is not None:
                if self.has("full", index):
                    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 MiB")
                self._devices[id(storage)] = index
                self._storages[id(storage)] = storage
                self._users[id(storage)] = {self.current_stream(index)}
            sizes[id(storage)] = storage.nbytes()
            weakref.finalize(storage, sizes.pop, id(storage))
            self.peak[kind] = max(self.peak[kind], self.used(kind))

    def storages_at(self, addresses: Any) -> list[Any]:
        """The device memory that contains one of these addresses."""
        known, found = sorted(addresses), []
        with unsimulated():
            for one in list(self._storages.values()):
                # An older torch would otherwise free a storage that was found by a weak reference.
                getattr(one, "_fix_weakref", lambda: None)()
                first = bisect.bisect_left(known, one.data_ptr())
                if first < len(known) and known[first] < one.data_ptr() + one.nbytes():
                    found.append(one)
        return found

    def check_wait(self) -> None:
        if self.is_capturing and self.driver.thread.mode != 2:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")

    def record_stream(self, tensor: Any, stream: Stream) -> None:
        self._users[id(_storage(tensor))].add(stream)
        if read := self._reads.get((id(_storage(tensor)), stream)):
            read.kept = tensor.data

    def reader(self, tensor: Any, stream: Stream) -> Callable[[], Any]:
        """Returns what `stream` will find later in the memory of `tensor`."""
        if stream in self._users[id(_storage(tensor))]:
            return tensor.data.detach
        storage, dtype = weakref.ref(_storage(tensor)), tensor.dtype
        layout, size = (tensor.storage_offset(), tensor.shape, tensor.stride()), storage().nbytes()

        def read() -> Any:
            if (memory := storage()) is None:
                memory = torch.full((size,), FREED, dtype=torch.uint8).untyped_storage()
            return torch.empty(0, dtype=dtype).set_(memory, *layout)

        self._reads[id(storage()), stream] = read
        return read

    def download(self, target: Any, source: Any) -> None:
        for pages in list(self.pages.values()):
            if target.data_ptr() in pages.range and target.is_contiguous():
                dense = torch.empty_like(target).copy_(source)
                return pages.write(target.data_ptr(), dense.data_ptr(), dense.nbytes)
        return target.copy_(source)

    def used(self, kind: str = "device") -> int:
        return sum(self._memory[kind].values())

    def reset_peaks(self) -> None:
        self.peak = {kind: self.used(kind) for kind in self.peak}

    def holds(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and id(_storage(value)) in self._memory["device"]

    def index_of(self, value: Any) -> int | None:
        return self._devices[id(_storage(value))] if self.holds(value) else None

    def device_of(self, tensor: Any) -> Any:
        index = self.index_of(tensor)
        return _BASE.device.__get__(tensor) if index is None else torch.device(self.type, index)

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
        """Inside this block, copies advance only if the main thread waits for them. So the
        block's kernels overtake all copies that they do not wait for.
        """
        self._is_free.clear()
        try:
            yield
            for stream in self._defaults:
                stream.synchronize()
        finally:
            self._is_free.set()

    def wait_for_turn(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            self._is_free.wait()

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        self.use()
        self.register_calls += 1
        if self.refuses_to_pin or address == 4096:
            return 1
        ranges = list(self.registered.items())
        if any(address < start + length and start < address + size for start, length in ranges):
            return 712
        with self._driver_lock, contextlib.suppress(OSError):
            time.sleep(self.pin_seconds_per_gb * size / 1e9)
            self.pages[address] = PinnedPages(address, size)
        self.registered[address] = size
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        self.use()
        self.intact.pop(address, None)
        if pages := self.pages.pop(address, None):
            pages.close()
        return 0 if self.registered.pop(address, 0) else 713

    def cudaGetErrorString(self, error: int) -> str:
        return f"CUDA error {error}"


class _Thread(threading.local):
    """Each thread begins on device 0 and on the default streams."""

    def __init__(self) -> None:
        self.device = 0
        self.streams: dict[int, Stream] = {}


class _Selected:
    """`torch.cuda.device`, which must be a class."""

    cuda: FakeCuda

    def __init__(self, device: Any) -> None:
        self.idx = self.cuda.index(device)

    def __enter__(self) -> None:
        self._outer = self.cuda.thread.device
        self.cuda.set_device(self.idx)

    def __exit__(self, *_: object) -> None:
        self.cuda.thread.device = self._outer


class Generator:
    """As in torch, the state is a seed and an offset."""

    def __init__(self) -> None:
        self.manual_seed(0)

    def manual_seed(self, seed: int) -> None:
        self._seed, self._offset = seed % 2**63, 0

    def initial_seed(self) -> int:
        return self._seed

    def get_state(self) -> Any:
        return torch.tensor([self._seed, self._offset], device="cpu").view(torch.uint8)

    def set_state(self, state: Any) -> None:
        self._seed, self._offset = state.view(torch.int64).tolist()

    @contextlib.contextmanager
    def drawing(self) -> Iterator[None]:
        """Lends the CPU's generator to one kernel."""
        state = torch.default_generator.get_state()
        torch.default_generator.manual_seed(hash((self._seed, self._offset)))
        self._offset += 4
        try:
            yield
        finally:
            torch.default_generator.set_state(state)


class Stream:
    #: FSDP passes these to an operator. It does nothing for CUDA.
    stream_id, device_index, device_type = 0, -1, 0

    def __init__(self, cuda: FakeCuda, index: int) -> None:
        self.cuda, self.index = cuda, index
        self.queue: deque[Callable[[], Any]] = deque()
        cuda.streams.append(self)
        self.cuda_stream = _OWN_STREAM + len(cuda.streams)

    def launch(self, work: Callable[..., Any], *args: Any) -> None:
        self.cuda.use(self.index)
        if len(self.queue) >= _QUEUE_MAX:
            self.synchronize()
        self.queue.append(functools.partial(work, *args))

    def synchronize(self, until: Event | None = None) -> None:
        with self.cuda.lock, unsimulated(), torch.inference_mode():
            while self.queue and not (until and until.has_happened):
                self.queue.popleft()()

    def wait_event(self, event: Event) -> None:
        if not self.cuda.has("ignored wait", self.index):
            self.launch(event.stream.synchronize, event)

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def record_event(self) -> Event:
        event = Event()
        event.record(self)
        return event

    def is_capturing(self) -> bool:
        return False

    @contextlib.contextmanager
    def selected(self) -> Iterator[None]:
        thread = self.cuda.thread
        outer, thread.streams = thread.streams, {**thread.streams, self.index: self}
        is_main = threading.current_thread() is threading.main_thread()
        # torch's modes apply to one thread each.
        operators = contextlib.nullcontext() if is_main else _Operators(self.cuda)
        try:
            with torch.cuda.device(self.index), operators:
                yield
        finally:
            thread.streams = outer


class Event:
    def __init__(self, blocking: bool = False) -> None:
        self.has_happened = self._was_queried = False

    def record(self, stream: Any = None) -> None:
        self.stream = stream or torch.cuda.current_stream()
        self.has_happened = self.stream.cuda.has("early event", self.stream.index)
        self.stream.launch(setattr, self, "has_happened", True)

    def query(self) -> bool:
        self.stream.cuda.check_wait()
        if self._was_queried:
            self.stream.synchronize(self)
        self._was_queried = True
        return self.has_happened

    def synchronize(self) -> None:
        self.stream.cuda.wait_for_turn()
        self.stream.cuda.check_wait()
        self.stream.synchronize(self)


class _Operators(TorchDispatchMode):
    """Queues copies and kernels, and puts their results on the device of their inputs."""

    def __init__(self, cuda: FakeCuda) -> None:
        super().__init__()
        self.cuda, self.is_placed_by_caller = cuda, False
        #: The device that the caller has named.
        self.target: int | None = None

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        cuda, kwargs = self.cuda, kwargs or {}
        if FakeTensor in types:  # DTensor finds the shapes of its results with these.
            return func(*args, **kwargs)
        if any(kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # The subclass comes back with its inner tensors.
        if func is torch.ops.aten.copy_.default:
            return self._copy(*args)
        if func is torch.ops.aten._foreach_copy_.default:
            for pair in zip(args[0], args[1], strict=True):
                self._copy(*pair, *args[2:])
            return None
        if "_foreach" in func.name() and len(set(map(cuda.index_of, args[0]))) > 1:
            results: list[Any] = []
            for at in range(len(args[0])):
                one = [arg[at : at + 1] if isinstance(arg, list) else arg for arg in args]
                results += self.__torch_dispatch__(func, types, one, kwargs) or ()
            return results or None
        if func.is_view or (index := self._device(func, args)) is None:
            return func(*args, **kwargs)
        stream = cuda.current_stream(index)
        if not self.is_placed_by_caller and _is_queued(func):
            result = self._launch(stream, func, args, kwargs)
        else:
            if any(map(cuda.holds, tree_leaves(args))):
                stream.synchronize()
            draws = torch.Tag.nondeterministic_seeded in func.tags
            with cuda.generators[index].drawing() if draws else contextlib.nullcontext():
                result = func(*args, **kwargs)
        if not self.is_placed_by_caller and not func._schema.is_mutable:
            for tensor in filter(torch.is_tensor, tree_leaves(result)):
                cuda.allocate(tensor, index)
        return result

    def _device(self, func: Any, args: Any) -> int | None:
        """The device on which an operator runs."""
        found = set(map(self.cuda.index_of, filter(torch.is_tensor, tree_leaves(args))))
        own = self.cuda.nccl_device
        is_collective = func.namespace == "c10d" and "barrier" not in func.name()
        if is_collective and own is not None and found != {own}:
            why = "No backend for device type cpu" if None in found else "Duplicate GPU detected"
            raise RuntimeError(f"NCCL error: {why}")
        if len(found := found - {None}) > 1:
            raise RuntimeError("Expected all tensors to be on the same device")
        return found.pop() if found else self.target

    def _launch(self, stream: Stream, func: Any, args: Any, kwargs: Any) -> Any:
        # A kernel gets addresses on the device, and the values of scalars on the host.
        fixed, named = tree_map_only(
            torch.Tensor, lambda t: t.data if self.cuda.holds(t) else t.data.clone(), (args, kwargs)
        )
        if func._schema.is_mutable:
            stream.launch(lambda: func(*fixed, **named))
            return args[0] if func._schema.returns else None
        try:
            result = func(*args, **kwargs).zero_()  # Only for its shape and dtype.
        except RuntimeError:  # The inputs may lack their values, as in a division by zero.
            stream.synchronize()
            return func(*args, **kwargs)
        stream.launch(lambda memory: memory.copy_(func(*fixed, **named)), result.data)
        return result

    def _copy(self, target: Any, source: Any, non_blocking: bool = False) -> Any:
        cuda = self.cuda
        on_host = [one for one in (target, source) if not cuda.holds(one)]
        indices = {cuda.index_of(target), cuda.index_of(source)} - {None}
        streams = [cuda.current_stream(index) for index in indices]
        if len(on_host) == 1:
            cuda.copied["to device" if cuda.holds(target) else "to host"] += source.nbytes
        if len(on_host) == 1 and cuda.is_pinned(on_host[0]) and non_blocking:
            read = cuda.reader(source, streams[0]) if cuda.holds(source) else source.data.detach
            streams[0].launch(self._transfer, streams[0].index, target.data, read)
        elif not on_host and len(streams) == 1:
            streams[0].launch(_BASE.copy_, target.data, source.data)
        else:
            for stream in streams:
                stream.synchronize()
            target.copy_(source)
        return target

    def _transfer(self, index: int, target: Any, read: Callable[[], Any]) -> None:
        cuda, is_upload, source = self.cuda, self.cuda.holds(target), read()
        if is_upload and cuda.has("short upload", index) and target.ndim:
            target, source = target[: len(target) // 2], source[: len(target) // 2]
        if is_upload:
            target.copy_(source)
        elif not cuda.has("lost download", index):
            cuda.download(target, source)
        if not is_upload and cuda.has("flipped bit", index):
            target.view(-1).view(torch.uint8)[1001:1002].bitwise_xor_(1)


@functools.cache
def _is_queued(func: Any) -> bool:
    name, schema = func.overloadpacket.__name__, func._schema
    if name.startswith("_foreach"):
        return bool(name.endswith("_"))
    return (
        (torch.Tag.pointwise in func.tags or name in _QUEUED_KERNELS)
        and torch.Tag.nondeterministic_seeded not in func.tags
        and [str(one.type) for one in schema.returns] == ["Tensor"]
        and not any(one.is_out for one in schema.arguments)
    )


class _Placement(TorchFunctionMode):
    """Handles the calls that name a device, or that read a tensor without an operator."""

    def __init__(self, operators: _Operators) -> None:
        self.operators, self.cuda = operators, operators.cuda

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        cuda, kwargs = self.cuda, dict(kwargs or {})
        if func is _BASE.is_pinned:
            return cuda.is_pinned(args[0])
        if func in (_BASE.tolist, _BASE.numpy, torch.Tensor.__repr__) and cuda.holds(args[0]):
            assert func is not _BASE.numpy, "numpy cannot read a device's memory"
            return func(self.__torch_function__(_BASE.cpu, (), args))
        if func is torch.Tensor.__deepcopy__ and cuda.holds(args[0]):
            return args[0].detach().clone().requires_grad_(args[0].requires_grad)
        if func is _BASE.cpu:
            func, args, kwargs = _BASE.to, (args[0], "cpu"), {}
        if func is _BASE.cuda:
            index = cuda.index(args[1] if args[1:] else kwargs.get("device"))
            func, args, kwargs = _BASE.to, (args[0], index), {}
        if func is _BASE.to and args[1:] and isinstance(args[1], str | int | torch.device):
            kwargs |= dict(zip(("device", "dtype", "non_blocking"), args[1:], strict=False))
            args = args[:1]
        if kwargs.get("device") is None or str(kwargs["device"]) == "meta":
            return func(*args, **kwargs)
        return self._place(func, args, kwargs)

    def _place(self, func: Any, args: Any, kwargs: Any) -> Any:
        cuda, is_pinned = self.cuda, kwargs.pop("pin_memory", False)
        index = None if str(kwargs["device"]) == "cpu" else cuda.use(kwargs["device"])
        if is_pinned and cuda.refuses_to_pin:
            raise RuntimeError("CUDA error: out of memory")
        if func is _BASE.to and index != cuda.index_of(args[0]):
            kwargs["copy"] = True
            if index is None or not cuda.holds(args[0]):
                cuda.copied["to host" if index is None else "to device"] += args[0].nbytes
        self.operators.is_placed_by_caller, self.operators.target = True, index
        try:
            result = func(*args, **{**kwargs, "device": "cpu"})
        finally:
            self.operators.is_placed_by_caller, self.operators.target = False, None
        if index is not None or is_pinned:
            cuda.allocate(result, index)
        return result


def _replacements(cuda: FakeCuda) -> Iterator[tuple[Any, dict[str, Any]]]:
    """The members that the simulation replaces, by their owner."""
    init_group, reduce = dist.init_process_group, torch.Tensor.__reduce_ex__

    def init_process_group(
        backend: Any = None, *args: Any, device_id: Any = None, **more: Any
    ) -> None:
        init_group("gloo", *args, **more)
        if backend == "nccl":
            cuda.nccl_device = device_id.index if device_id else dist.get_rank() % cuda.count

    def resize(storage: Any, size: int) -> Any:
        """Memory that is freed still serves the kernels that the current stream has queued."""
        if id(storage) in cuda._memory["device"]:
            cuda.current_stream(cuda._devices[id(storage)]).synchronize()
        return torch._C.StorageBase.resize_(storage, size)

    def object_device(group: Any = None) -> str:
        return "cpu" if cuda.nccl_device is None else "cuda"

    of_tensors = {
        "is_cuda": property(lambda t: t.device.type == "cuda"),
        "is_cpu": property(lambda t: t.device.type == "cpu"),
        "device": property(cuda.device_of),
        "record_stream": lambda tensor, stream: cuda.record_stream(tensor, stream),
        "__reduce_ex__": lambda t, protocol: reduce(t.cpu() if cuda.holds(t) else t, protocol),
    }
    of_library = {
        "_cuda_init": lambda: setattr(torch.cuda, "default_generators", cuda.generators),
        "_cuda_getDeviceCount": lambda: cuda.count,
        "_cuda_getDevice": lambda: cuda.thread.device,
        "_cuda_sleep": lambda cycles: cuda.current_stream().launch(time.sleep, cycles / 2e9),
    }
    of_module = {
        "_initialized": False,
        "_is_in_bad_fork": lambda: False,
        "_queued_calls": [],
        "_cudart": cuda,
        "default_generators": (),
        "device_count": lambda: cuda.count,
        "get_device_properties": lambda device=None: types.SimpleNamespace(
            name="simulated", major=0, minor=0
        ),
        "mem_get_info": lambda device=None: (16 << 20, 16 << 20),
        "Stream": lambda device=None, priority=0: Stream(cuda, cuda.use(device)),
        "Event": Event,
        "stream": Stream.selected,
        "current_stream": cuda.current_stream,
        "device": type("device", (_Selected,), {"cuda": cuda}),
        "set_device": cuda.set_device,
        "is_current_stream_capturing": lambda: False,
        "synchronize": cuda.synchronize,
    }
    yield torch.Tensor, of_tensors
    yield torch.UntypedStorage, {"resize_": resize}
    yield torch._C, of_library
    yield torch.cuda, of_module
    yield torch.cuda.random, {"device_count": lambda: cuda.count}
    yield torch.accelerator, {"current_stream": cuda.current_stream}
    yield dist, {"init_process_group": init_process_group}
    yield dist.distributed_c10d, {"_get_object_coll_device": object_device}


@contextlib.contextmanager
def simulated(count: int = 1, fault: str | None = None) -> Iterator[FakeCuda]:
    """Inside this block, "cuda" means `count` simulated devices."""
    cuda = FakeCuda(count, fault)
    operators = _Operators(cuda)
    # A Checkpointer may be collected later, and must not call the real driver.
    made: list[Any] = []
    of_session = {"Devices": lambda: made.append(Devices()) or made[-1]}
    run_backward = torch.autograd._engine_run_backward

    def backward(*args: Any, **kwargs: Any) -> Any:
        with _Placement(operators):  # torch has left this mode, but FSDP's hooks name devices.
            return run_backward(*args, **kwargs)

    others = [
        (driver, {"_library": lambda: cuda.driver}),
        (_session, of_session),
        (torch.autograd, {"_engine_run_backward": backward}),
    ]
    with contextlib.ExitStack() as stack:
        for cache in (sums._factors, sums.has_kernels, driver.gpu_of):  # They are of these devices.
            cache.cache_clear()
            stack.callback(cache.cache_clear)
        for owner, members in [*_replacements(cuda), *others]:
            stack.enter_context(mock.patch.multiple(owner, create=True, **members))
        with operators, _Placement(operators):
            try:
                yield cuda
            finally:
                for devices in made:
                    devices.pause_pinning()
                    for address in list(devices._slots._slots):
                        devices._slots.unpin(address)


if __name__ == "sitecustomize":
    _devices = simulated(int(os.getenv("FAKE_CUDA_DEVICES", "2")), os.getenv("FAKE_CUDA_FAULT"))
    _devices.__enter__()
    atexit.register(_devices.__exit__, None, None, None)
