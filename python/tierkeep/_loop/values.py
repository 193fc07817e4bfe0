"""Turns small states into JSON and back, for the record of a checkpoint (core/FORMAT.md).

The record may have no tensors: releases that skip it would still export and compare those.
"""

from __future__ import annotations

import base64
import collections
import ctypes
import importlib
import sys
import zlib
from collections.abc import Mapping
from typing import Any

from tierkeep._state import _tree, _types

_SCALARS = frozenset({type(None), bool, int, float, str})
_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_DICTS = {"dict": dict, "OrderedDict": collections.OrderedDict, "Counter": collections.Counter}
_CHECKSUM_DEPTH = 8


def encode(value: Any) -> Any:
    """A scalar as it is, and any other value as a list that begins with the name of its type.

    Raises:
        TypeError: with the name of a type that has no such form.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind in _SEQUENCES.values():
        is_flat = set(map(type, value)) <= _SCALARS
        return [kind.__name__, list(value if is_flat else map(encode, value))]
    if kind in _DICTS.values():
        return [kind.__name__, [[encode(key), encode(item)] for key, item in value.items()]]
    if kind is collections.deque:
        return ["deque", list(map(encode, value)), value.maxlen]
    if kind is bytes:
        return ["bytes", _text(value)]
    if _is_torch(value):
        dtype = str(value.dtype).removeprefix("torch.")
        return ["torch", _text(_bytes_of(value)), dtype, list(value.shape)]
    if _is_numpy(value):
        return ["numpy", _text(value.tobytes()), value.dtype.str, list(value.shape)]
    raise TypeError(kind.__qualname__)


def decode(stored: Any) -> Any:
    """Undoes `encode`."""
    if not isinstance(stored, list):
        return stored
    name, content, *form = stored
    if name in _SEQUENCES:
        return _SEQUENCES[name](map(decode, content))
    if name in _DICTS:
        return _DICTS[name]({decode(key): decode(item) for key, item in content})
    if name == "deque":
        return collections.deque(map(decode, content), *form)
    data = bytearray(base64.b64decode(content))
    if name == "bytes":
        return bytes(data)
    dtype, shape = form
    if name == "numpy":
        return importlib.import_module("numpy").frombuffer(data, dtype).reshape(shape)[()]
    torch = importlib.import_module("torch")
    if not data:
        return torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
    return torch.frombuffer(data, dtype=getattr(torch, dtype)).reshape(shape).clone()


def checksum(value: Any, depth: int = _CHECKSUM_DEPTH) -> int:
    """Of the numbers, texts and plain tensors in any value. Other objects count as equal."""
    if type(value) in _tree.SCALARS:
        return zlib.crc32(ascii(value).encode())
    if _is_torch(value):
        return zlib.crc32(_bytes_of(value))
    if _is_numpy(value):
        return zlib.crc32(value.tobytes())
    if _tree.is_tensor(value) and hasattr(value, "addressable_shards"):
        is_numeric = isinstance(value.dtype, sys.modules["numpy"].dtype)  # A PRNG key is not.
        shards = value.addressable_shards if is_numeric else ()
        return zlib.crc32(b"".join(shard.data.tobytes() for shard in shards))
    if depth == 0:
        return 0
    below = dict(value) if isinstance(value, Mapping) else _tree.children(value)
    parts = [checksum(item, depth - 1) for _, item in _tree.items(below)]
    return zlib.crc32(repr(sorted(parts) if isinstance(below, dict) else parts).encode())


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _is_torch(value: Any) -> bool:
    if type(value) not in _types.plain_tensor_types():
        return False
    return value.layout == sys.modules["torch"].strided and not (value.is_nested or value.is_meta)


def _is_numpy(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    is_array = numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic))
    return is_array and value.dtype.kind in "biufcSU"


def _bytes_of(tensor: Any) -> bytes:
    dense = tensor.detach().cpu().contiguous()
    return bytes((ctypes.c_char * dense.nbytes).from_address(dense.data_ptr()))
