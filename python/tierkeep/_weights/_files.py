"""`Weights`: tensors in the files of other programs, which have no checksums. Reads safetensors."""

from __future__ import annotations

import ctypes
import json
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from tierkeep._restore._builder import Key, Part, empty
from tierkeep._state import _types
from tierkeep._state.torch import _tensors
from tierkeep._tierkeep import describe
from tierkeep.errors import CheckpointNotFoundError, CorruptError

# What JSON of another form raises when it is read as a header.
_NOT_A_HEADER = (ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError)
# The safetensors library also refuses a longer header.
_HEADER_BYTES_MAX = 100_000_000

# One thread reads at most this much at a time.
_READ_BYTES = 16 << 20
_THREADS_MAX = 8

Entry = tuple[str, tuple[int, ...]]


class _File(Protocol):
    tensors: dict[str, Entry]

    def check(self, name: str, nbytes: int) -> None:
        """Raises if `fill` could not fill a tensor of `nbytes` bytes from the tensor `name`."""

    def fill(self, rows: Sequence[tuple[Key, Any]], threads: int | None = None) -> None:
        """Copies tensors, or boxes of them, into live memory."""


class Weights:
    """The tensors of some files, by name."""

    def __init__(self, homes: dict[str, _File]) -> None:
        self._homes = homes
        self.tensors = {name: file.tensors[name] for name, file in homes.items()}
        #: The file or the folder that was opened.
        self.path = ""
        #: The saved containers and values, with a marker for each tensor; None for safetensors.
        self.tree: Any = None
        #: The saved dicts as their library has loaded them, by path.
        self.dicts: dict[str, Any] = {}
        #: The files have a config.json, so they are for a library's `from_pretrained`.
        self.is_published = False
        #: The random number generators in `tree` are those of this rank.
        self.is_per_rank = False
        #: The configuration, if the file is an adapter of PEFT.
        self.adapter: dict[str, Any] | None = None

    def add(self, other: Weights, names: Iterable[str]) -> None:
        """Takes these tensors from `other`."""
        for name in names:
            self._homes[name], self.tensors[name] = other._homes[name], other.tensors[name]

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        for targets in turns:
            rows: dict[int, tuple[_File, list[tuple[Key, Any]]]] = {}
            for key, target in targets:
                home = self._homes[name_of(key)]
                rows.setdefault(id(home), (home, []))[1].append((key, target))
            for file, of_it in rows.values():
                file.fill(of_it, threads)
        return "disk", []

    def check(self, wanted: Mapping[Key, Any]) -> None:
        """Raises what `read` would raise later, before anything changes."""
        for key, target in wanted.items():
            shape = target.shape if isinstance(key, str) else key.shape
            self._homes[name_of(key)].check(name_of(key), math.prod(shape) * target.itemsize)


def name_of(key: Key) -> str:
    """The name of the tensor that a key reads."""
    return key if isinstance(key, str) else key.name


class _Safetensors:
    """One `.safetensors` file."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.tensors: dict[str, Entry] = {}
        self._spans: dict[str, tuple[int, int]] = {}
        try:
            with open(path, "rb") as file:
                size = os.fstat(file.fileno()).st_size
                length = int.from_bytes(file.read(8), "little")
                if not 2 <= length <= min(size - 8, _HEADER_BYTES_MAX):
                    raise ValueError("its header is too long")
                header = json.loads(file.read(length))
            for name, row in header.items():
                if name != "__metadata__":
                    self._add(name, row, 8 + length, size)
        except FileNotFoundError as error:
            raise CheckpointNotFoundError(f"{path} does not exist") from error
        except _NOT_A_HEADER as error:
            raise CorruptError(
                f"{path} is a truncated or damaged safetensors file: {error}"
            ) from error

    def _add(self, name: str, row: Any, data: int, size: int) -> None:
        shape = tuple(int(n) for n in row["shape"])
        begin, end = (int(n) for n in row["data_offsets"])
        if not 0 <= begin <= end <= size - data or min(shape, default=0) < 0:
            raise ValueError(f"{name} is outside the file")
        self.tensors[name] = (str(row["dtype"]), shape)
        self._spans[name] = (data + begin, end - begin)

    def check(self, name: str, nbytes: int) -> None:
        if nbytes != self._spans[name][1]:
            length = self._spans[name][1]
            raise CorruptError(f"{self._path}: {name} has {length} bytes instead of {nbytes}")

    def fill(self, rows: Sequence[tuple[Key, Any]], threads: int | None = None) -> None:
        reads = []
        for key, target in rows:
            if 0 in target.shape:
                continue
            name, shape = name_of(key), tuple(target.shape)
            begin, length = self._spans[name]
            if isinstance(key, Part) and shape:  # Reads only the rows that the box touches.
                row = length // key.shape[0]
                begin, length = begin + row * key.offset[0], row * shape[0]
                shape, key = (shape[0], *key.shape[1:]), key._replace(offset=(0, *key.offset[1:]))
            if math.prod(shape) * target.itemsize != length:
                raise CorruptError(f"{self._path}: the size of {name} does not fit its shape")
            if shape == tuple(target.shape) and describe(target)["contiguous"]:
                reads.append((begin, memory(target)))
            else:
                buffer = _tensors.like(target, shape)
                self._read([(begin, memory(buffer))], threads)
                copy_box(target, buffer, key)
                del buffer
        self._read(reads, threads)

    def _read(self, reads: list[tuple[int, memoryview]], threads: int | None) -> None:
        pieces = [
            (begin + at, view[at : at + _READ_BYTES])
            for begin, view in sorted(reads, key=lambda row: row[0])
            for at in range(0, len(view), _READ_BYTES)
        ]

        def read(piece: tuple[int, memoryview]) -> None:
            begin, view = piece
            while view:
                if not (count := os.preadv(file.fileno(), [view], begin)):
                    raise CorruptError(f"{self._path} is truncated")
                begin, view = begin + count, view[count:]

        threads = threads or min(os.cpu_count() or 1, _THREADS_MAX)
        with open(self._path, "rb") as file, ThreadPoolExecutor(threads) as pool:
            list(pool.map(read, pieces) if len(pieces) > 1 else map(read, pieces))


def entry_of(tensor: Any) -> Entry:
    """The dtype and the shape of a tensor or an array."""
    return _types.dtype_name(tensor), tuple(tensor.shape)


def copy_box(target: Any, full: Any, key: Key) -> None:
    """Copies the part of `full` that `key` selects into `target`."""
    box = full
    if isinstance(key, Part):
        box = full[_tensors.box_index(key.offset, key.size)]
    if hasattr(box, "detach") != hasattr(target, "detach") and 0 not in box.shape:
        # torch and NumPy do not know each other's bfloat16, so the bytes are copied.
        dense = box.detach().contiguous() if hasattr(box, "detach") else box.copy()
        box = empty("torch" if hasattr(target, "detach") else "numpy", *entry_of(box), ())
        memory(box)[:] = memory(dense)
    _tensors.copy(target, box)


def memory(tensor: Any) -> memoryview:
    """The memory of a contiguous tensor. Valid only while the tensor lives."""
    low, high = describe(tensor)["span"]
    return memoryview((ctypes.c_char * (high - low)).from_address(low)).cast("B")
