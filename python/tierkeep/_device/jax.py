"""Copies shards of JAX arrays from accelerators, and checks copies in both directions.

JAX would compile a program for the sums of each shape. So a check fetches a few shards a second
time, and compares samples of them.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import itertools
import os
import sys
import weakref
from collections.abc import Sequence
from concurrent import futures
from typing import Any

from tierkeep._device import verify

# The shards on their way to a slot take this much host memory, or one shard for each device.
_WINDOW_BYTES = 1 << 30

# The number of sampled elements of a shard.
_SAMPLES = 32

# A backend may pack narrower types, and emulate wider ones.
_COMPARED = {"float32", "bfloat16", "float16", "int32", "uint32", "int8", "uint8"}

#: Maps the `id` of each live array that was saved to a number that no other array gets.
_serials: dict[int, int] = {}
_next_serial = itertools.count(1)


def is_on_cpu(array: Any) -> bool:
    """Whether the devices of `array` are CPUs."""
    return bool(next(iter(array.sharding.device_set)).platform == "cpu")


def is_in_device_memory(array: Any) -> bool:
    """False for an array that is abstract, or offloaded to the host."""
    is_array = isinstance(array, sys.modules["jax"].Array)
    return is_array and "host" not in str(array.sharding.memory_kind)


class Shard:
    """A shard whose bytes the walk over the state has not fetched."""

    def __init__(self, data: Any, device: str | None) -> None:
        self.data, self.device = data, device

    def form(self) -> tuple[str, tuple[int, ...], int, str | None]:
        """The dtype, the shape, a number that tied shards share, and the device."""
        data = self.data
        identity = data.unsafe_buffer_pointer() if is_on_cpu(data) else id(data)
        return data.dtype.name, data.shape, identity, self.device

    def serial(self) -> int:
        """Shows a second save of a step whether the weights were replaced. Counters and keys are
        ignored, because they are often new objects with the same values.
        """
        if not self.data.ndim or self.data.dtype.kind in "biu":
            return 0
        if (key := id(self.data)) not in _serials:
            weakref.finalize(self.data, _serials.pop, key, None).atexit = False
            _serials[key] = next(_next_serial)
        return _serials[key]


def to_host(data: Any) -> Any:
    """The memory of `data`, or a copy on the host if `data` is on another device."""
    return sys.modules["numpy"].asarray(data)


def download(shards: Sequence[tuple[Shard, int]]) -> None:
    """Copies each shard to its address. All devices send at the same time."""
    devices = sys.modules["jax"].local_device_count()
    running: collections.deque[tuple[futures.Future[None], int]] = collections.deque()
    held, threads = 0, max(8, min(4 * devices, len(os.sched_getaffinity(0)) // 2))
    with futures.ThreadPoolExecutor(threads, "tierkeep-download") as pool:
        for shard, address in shards:
            held += (size := shard.data.nbytes)
            while held > _WINDOW_BYTES and len(running) >= devices:
                running[0][0].result()
                held -= running.popleft()[1]
            data = _start_transfer(shard.data)
            try:
                running.append((pool.submit(_store, data, address), size))
            except RuntimeError:  # The interpreter is exiting, as in an `atexit` handler.
                _store(data, address)
        for future, _ in running:
            future.result()


def wrong_download(shards: Sequence[tuple[Shard, int]]) -> Any:
    """Fetches some of the shards again. Returns one that differs from the bytes at its address."""
    for index in chosen_shards([shard.data for shard, _ in shards], 64, 1 / 16):
        data, address = shards[index][0].data, shards[index][1]
        memory = (ctypes.c_char * data.nbytes).from_address(address)
        if samples_of(sys.modules["numpy"].frombuffer(memory, data.dtype)) != _samples(data):
            return data
    return None


def check_upload(data: Any, expected: bytes) -> None:
    """Raises `WrongCopyError` unless this shard on a device has these samples."""
    if _samples(data) != expected:
        raise verify.wrong_copy("to", data.device, data.dtype, data.shape)


def _samples(data: Any) -> bytes:
    return samples_of(sys.modules["jax"].device_get(_alias(data)))


def _alias(data: Any) -> Any:
    """A second object for the same device memory. JAX keeps a host copy as long as its object."""
    return sys.modules["jax"].make_array_from_single_device_arrays(
        data.shape, data.sharding, [data]
    )


def _start_transfer(data: Any) -> Any:
    """A GPU copies to pinned memory several times as fast as to any other."""
    [device] = data.sharding.device_set
    if device.platform == "gpu" and is_in_device_memory(data):
        with contextlib.suppress(RuntimeError, ValueError):  # There is none, or too little.
            return sys.modules["jax"].device_put(
                data, data.sharding.with_memory_kind("pinned_host")
            )
    alias = _alias(data)
    alias.copy_to_host_async()
    return alias


def _store(data: Any, address: int) -> None:
    values = sys.modules["numpy"].ascontiguousarray(to_host(data))
    ctypes.memmove(address, values.ctypes.data, values.nbytes)


def chosen_shards(shards: Sequence[Any], count: int, share: float) -> list[int]:
    """The indices of the shards to compare: the largest that fit into `share` of all bytes, or else
    the smallest. Each is fetched completely, because JAX would compile a program for a slice.
    """
    dtypes = {dtype for dtype in {one.dtype for one in shards} if dtype.name in _COMPARED}
    sizes = {at: one.nbytes for at, one in enumerate(shards) if one.dtype in dtypes and one.size}
    room = max(share * sum(sizes.values()), min(sizes.values(), default=0), 256 << 10)
    chosen: list[int] = []
    for index in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if sizes[index] <= room and len(chosen) < count:
            room -= sizes[index]
            chosen.append(index)
    return chosen


def samples_of(values: Any) -> bytes:
    """Samples of a numpy array."""
    return bytes(values.reshape(-1)[:: max(1, values.size // _SAMPLES)].tobytes())
