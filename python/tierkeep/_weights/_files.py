"""Reads weights from plain files that any program may have written: safetensors, files of
`torch.save`, or a folder that `save_pretrained` wrote. These files have no checksums.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from tierkeep._restore._builder import Key, Part
from tierkeep._state import _types
from tierkeep._tierkeep import describe, join_path
from tierkeep._torch._tensors import copy, dtype_name, like
from tierkeep.errors import CheckpointNotFoundError, CorruptError, InvalidError

# What JSON of another form raises when it is read as a header.
_NOT_A_HEADER = (ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError)
# The safetensors library also refuses a longer header.
_HEADER_BYTES_MAX = 100_000_000

_OF_TORCH = (".pt", ".pth", ".bin", ".ckpt")
#: The files that a folder may have: an index of several files, or a single file.
_IN_FOLDER = (
    "model.safetensors.index.json",
    "model.safetensors",
    "pytorch_model.bin.index.json",
    "pytorch_model.bin",
)

Entry = tuple[str, tuple[int, ...]]


def opened(path: str) -> Weights | None:
    """The weights at `path`; None if a run is there, or nothing yet.

    Raises:
        CheckpointNotFoundError: the file does not exist.
        CorruptError: the file is damaged.
        InvalidError: the file has more than tensors and plain values.
    """
    if os.path.isfile(path) or path.endswith((".safetensors", *_OF_TORCH)):
        return Weights([_file(path)])
    if os.path.isdir(os.path.join(path, "attempts")):
        return None
    for name in _IN_FOLDER:
        file = os.path.join(path, name)
        if os.path.isfile(file):
            names = _indexed(file) if name.endswith(".json") else [name]
            return Weights([_file(os.path.join(path, name)) for name in names])
    return None


class _File(Protocol):
    tensors: dict[str, Entry]

    def check(self, name: str, nbytes: int) -> None:
        """Raises if `fill` could not fill a tensor of `nbytes` bytes from the tensor `name`."""

    def fill(self, rows: Sequence[tuple[Key, Any]]) -> None:
        """Copies tensors, or boxes of them, into live memory."""


class Weights:
    """The tensors of some files, by name."""

    def __init__(self, files: Sequence[_File]) -> None:
        self._homes = {name: file for file in files for name in file.tensors}
        self.tensors = {name: file.tensors[name] for name, file in self._homes.items()}

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        for targets in turns:
            rows: dict[int, tuple[_File, list[tuple[Key, Any]]]] = {}
            for key, target in targets:
                home = self._homes[_name(key)]
                rows.setdefault(id(home), (home, []))[1].append((key, target))
            for file, of_it in rows.values():
                file.fill(of_it)
        return "file", []

    def check(self, wanted: Mapping[Key, Any]) -> None:
        """Raises what `read` would raise later, before anything changes."""
        for key, target in wanted.items():
            shape = target.shape if isinstance(key, str) else key.shape
            self._homes[_name(key)].check(_name(key), math.prod(shape) * target.itemsize)


def _file(path: str) -> _File:
    return _Torch(path) if path.endswith(_OF_TORCH) else _Safetensors(path)


def _indexed(path: str) -> list[str]:
    """The files that an index names."""
    try:
        with open(path, "rb") as file:
            names = {str(name) for name in json.load(file)["weight_map"].values()}
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise CorruptError(f"{path} is not an index of weight files: {error}") from error
    if any(os.path.basename(name) != name for name in names):
        raise InvalidError(f"{path} names files outside its folder, which tierkeep does not read")
    return sorted(names)


def _name(key: Key) -> str:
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
            raise CorruptError(f"{path} is not a safetensors file: {error}") from error

    def _add(self, name: str, row: Any, data: int, size: int) -> None:
        shape = tuple(int(n) for n in row["shape"])
        begin, end = (int(n) for n in row["data_offsets"])
        if not 0 <= begin <= end <= size - data or min(shape, default=0) < 0:
            raise ValueError(f"{name} lies outside the file")
        self.tensors[name] = (str(row["dtype"]), shape)
        self._spans[name] = (data + begin, end - begin)

    def check(self, name: str, nbytes: int) -> None:
        if nbytes != self._spans[name][1]:
            length = self._spans[name][1]
            raise CorruptError(f"{self._path}: {name} has {length} bytes instead of {nbytes}")

    def fill(self, rows: Sequence[tuple[Key, Any]]) -> None:
        with open(self._path, "rb") as file:
            for key, target in rows:
                name, part, shape = _name(key), None, None
                if isinstance(key, Part):
                    part, shape = _slices(key), key.shape
                in_place = part is None and describe(target)["contiguous"]
                whole = target if in_place else like(target, shape)
                begin, length = self._spans[name]
                file.seek(begin)
                if length and file.readinto(memory(whole)) != length:
                    raise CorruptError(f"{self._path}: {name} is cut off")
                if whole is not target:
                    copy(target, whole if part is None else whole[part])


class _Torch:
    """One file of `torch.save`. Leaves out what is not a tensor. No code from the file runs."""

    def __init__(self, path: str) -> None:
        if not os.path.isfile(path):
            raise CheckpointNotFoundError(f"{path} does not exist")
        torch = _types.library("torch")
        try:
            state = torch.load(path, map_location="cpu", weights_only=True)
        except pickle.UnpicklingError as error:
            raise InvalidError(
                f"{path} holds more than tensors and plain values, which could run code: save its "
                f"state_dict alone, as in torch.save(model.state_dict(), ...) ({error})"
            ) from error
        except (RuntimeError, EOFError, ValueError) as error:
            raise CorruptError(f"{path} is not a file of torch.save: {error}") from error
        self._tensors = dict(_tensors(state, (), torch))
        self.tensors: dict[str, Entry] = {
            name: (dtype_name(tensor), tuple(tensor.shape))
            for name, tensor in self._tensors.items()
        }

    def check(self, name: str, nbytes: int) -> None:
        """Never raises, because the whole file is already loaded."""

    def fill(self, rows: Sequence[tuple[Key, Any]]) -> None:
        for key, target in rows:
            tensor = self._tensors[_name(key)]
            copy(target, tensor[_slices(key)] if isinstance(key, Part) else tensor)


def _tensors(state: Any, keys: tuple[Any, ...], torch: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(state, torch.Tensor):
        yield join_path(keys), state
    elif isinstance(state, dict):
        for key, value in state.items():
            yield from _tensors(value, (*keys, key), torch)


def _slices(part: Part) -> tuple[slice, ...]:
    """The slices that select a box in its tensor."""
    return tuple(
        slice(begin, begin + size) for begin, size in zip(part.offset, part.size, strict=True)
    )


def memory(tensor: Any) -> memoryview:
    """The memory of a contiguous tensor. Valid only while the tensor lives."""
    low, high = describe(tensor)["span"]
    return memoryview((ctypes.c_char * (high - low)).from_address(low)).cast("B")
