"""Checksums of batches and indices, by which a resume sees that it has found the same ones."""

from __future__ import annotations

import itertools
import sys
import zlib
from collections.abc import Mapping
from typing import Any

from tierkeep._state import _tree
from tierkeep._state._encoded import bytes_of, is_dense_tensor, is_plain_array

_DEPTH = 8
#: A `Sample` has so many values, and so many items of each list.
_VALUES_MAX = 128
_ITEMS_MAX = 16
_LEADING_ROWS = 64


def checksum(value: Any, depth: int = _DEPTH) -> int:
    """Of the numbers, texts and plain tensors in any value. Other objects count as equal."""
    if type(value) in _tree.SCALARS:
        return zlib.crc32(ascii(value).encode())
    if is_dense_tensor(value):
        return zlib.crc32(bytes_of(value))
    if is_plain_array(value):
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


class Sample:
    """A copy of some values of a batch, quick enough for every step. The script may change the
    batch afterwards. Only `checksum` waits for a GPU.
    """

    def __init__(self, batch: Any) -> None:
        #: Each value has a number for its place. The order of a dict's keys does not count.
        self._values: list[tuple[int, Any]] = []
        pending = [(0, batch)]
        for place, value in itertools.islice(pending, _VALUES_MAX):
            if type(value) in _tree.SCALARS:
                self._values.append((place, value))
            elif is_dense_tensor(value) and (value.is_cpu or value.is_cuda):
                self._values.append((place, _thinned(value.detach()).clone()))
            elif is_plain_array(value):
                self._values.append((place, _thinned(value).copy()))
            elif isinstance(value, Mapping):
                pending += [(place, item) for item in itertools.islice(value.values(), _VALUES_MAX)]
            elif not _tree.is_tensor(value):
                pending += _items(place, value)

    def checksum(self) -> int:
        return sum(checksum([place, value]) for place, value in self._values)


def _items(place: int, value: Any) -> list[tuple[int, Any]]:
    below = value[:_ITEMS_MAX] if isinstance(value, list | tuple) else _tree.children(value)
    items = enumerate(item for _, item in _tree.items(below))
    return [(place * _ITEMS_MAX + index + 1, item) for index, item in items]


def _thinned(array: Any) -> Any:
    """Some thousand elements from all over the array."""
    count = 48 if len(array.shape) <= 2 else 6
    if all(size < 2 * count for size in array.shape):
        return array
    return array[tuple(slice(None, None, max(size // count, 1)) for size in array.shape)]


def of_other_tensors(value: Any, depth: int = _DEPTH) -> int:
    """Of the tensors that `checksum` counts as equal, such as TensorFlow's. 0 if there are none."""
    if _tree.is_tensor(value) or not depth:
        return 0
    if hasattr(type(value), "__array__") and hasattr(value, "numpy"):
        return checksum(value.numpy())
    below = dict(value) if isinstance(value, Mapping) else _tree.children(value)
    return sum(of_other_tensors(item, depth - 1) for _, item in _tree.items(below))


def of_first_row(batch: Any) -> int:
    """Of the first row of a batch or of a list of indices, whatever the batch size is."""
    return checksum(_first_row(batch, _DEPTH))


def _first_row(value: Any, depth: int) -> Any:
    if is_dense_tensor(value) or is_plain_array(value):
        return value[0] if value.shape and value.shape[0] else value
    if _tree.is_tensor(value):
        return None  # Indexing a sharded tensor may wait for other ranks.
    if depth and isinstance(value, Mapping):
        return {key: _first_row(item, depth - 1) for key, item in value.items()}
    if depth and isinstance(value, list | tuple) and value:
        # This is a list of rows or of columns. Either way, its first item begins with that row.
        return _first_row(value[0], depth - 1)
    return value


def rows_in(batch: Any) -> int | None:
    column = _first_column(batch, _DEPTH)
    return None if column is None else len(column)


def of_leading_rows(batch: Any) -> list[int]:
    """One for each of the first rows, because many sequences begin with the same token."""
    column = _first_column(batch, _DEPTH)
    return [] if column is None else list(map(checksum, _rows_of(column)))


def _rows_of(column: Any) -> Any:
    head = column[:_LEADING_ROWS]
    return head.tolist() if len(getattr(head, "shape", ())) == 1 else head


def _first_column(batch: Any, depth: int) -> Any:
    """The first tensor, or list of plain values, in a batch."""
    if is_dense_tensor(batch) or is_plain_array(batch):
        return batch if batch.shape else None
    items = list(itertools.islice(batch.values(), 1)) if isinstance(batch, Mapping) else batch
    if not depth or not isinstance(items, list | tuple) or not items:
        return None
    return items if type(items[0]) in _tree.SCALARS else _first_column(items[0], depth - 1)
