"""Moves a checkpoint's tensors to their devices through a bounded amount of host memory.

The functions here yield the turns of one `Source.read`. A turn has been read and checked when the
next one is requested. The core sends most tensors to NVIDIA GPUs itself. All others go through two
buffers, of which one is sent to the device while the other is read.
"""

from __future__ import annotations

import collections
import logging
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tierkeep._device import jax as transfers
from tierkeep._device import memory, sums, upload, verify
from tierkeep._restore._builder import Key, Make, Part
from tierkeep._state import _jax, _tree, _types
from tierkeep._state.torch import _tensors

logger = logging.getLogger("tierkeep")

# The size of each of the two buffers is a power of two, because torch rounds pinned memory up to
# one. Large states get large buffers, because the core goes through all tensors for each turn.
_BUFFER_BYTES_MIN = 32 << 20
_BUFFER_BYTES_MAX = 256 << 20

# Each tensor in a buffer begins at a multiple of this. This is a cache line, and fits any dtype.
_ALIGN = 64

#: What to read, its saved dtype, and the tensors that receive it.
Row = tuple[Key, Any, list[Any]]
Turns = Iterator[Sequence[tuple[Key, Any]]]


def to_torch(rows: Sequence[Row], beside: Sequence[tuple[Key, Any]], *, is_core: bool) -> Turns:
    """Fills tensors of torch, and the host tensors in `beside`.

    Args:
        is_core: the source is a `Found`. Others cannot send to a GPU, and may compute a complete
            tensor for each part of it.
    """
    check = verify.UploadCheck()
    # The script may have tied tensors that differ in the checkpoint. Then the last one counts.
    shared = _tensors.overlapping(live for _, _, lives in rows for live in lives)
    direct, buffered = [], []
    for key, dtype, lives in rows:
        if is_core and all(_is_copy(it, dtype, shared) and upload.can_fill(it) for it in lives):
            direct += [(key, live) for live in lives]
        else:
            buffered.append((key, dtype, lives))
    _tensors.mark_changed([live for _, live in direct])
    yield from upload.turns(direct, beside, check)
    if buffered:
        yield from _through_buffers(buffered, check, shared, may_split=is_core)
    check.finish()


def _is_copy(live: Any, dtype: Any, shared: set[int]) -> bool:
    """Whether `live` is on a device, and will have exactly the saved bytes."""
    return (
        type(live) in _types.plain_tensor_types()
        and not live.is_cpu
        and live.dtype == dtype
        and id(live) not in shared
        # A strided copy turns each byte of a bool into 0 or 1.
        and (dtype is not sys.modules["torch"].bool or live.is_contiguous())
    )


def _through_buffers(
    rows: Sequence[Row], check: verify.UploadCheck, shared: set[int], *, may_split: bool
) -> Turns:
    torch = sys.modules["torch"]
    total = sum(map(_room, rows))
    size = min(max(1 << (total // 64).bit_length(), _BUFFER_BYTES_MIN), _BUFFER_BYTES_MAX)
    # A turn starts inside a chunk. A full buffer would touch one chunk more than divides evenly
    # among the reading threads.
    size = min(total, size - _BUFFER_BYTES_MIN // 8)
    checked: set[int] = set()
    parts: list[Row] = []
    for row in rows:
        parts += (own := list(_split(row, size)) if may_split else [row])
        if all(_is_copy(live, row[1], shared) for live in row[2]):
            checked.update(map(id, own))
    wants_pinned = any(lives[0].device.type == "cuda" for _, _, lives in rows)
    buffers: list[tuple[Any, list[Any]]] = []
    for group in _groups(parts, size):
        buffer, events = (
            buffers.pop(0) if len(buffers) == 2 else (memory.host_buffer(size, wants_pinned), [])
        )
        _wait(events)
        buffers.append((buffer, events))
        if (room := _room(group[0])) > size:
            buffer = memory.host_buffer(room, pinned=False)
        at, views, devices = 0, [], set()
        for row in group:
            _, dtype, (live, *_) = row
            views.append(
                buffer[at : at + live.numel() * dtype.itemsize].view(dtype).view(live.shape)
            )
            at += _room(row)
        yield [(row[0], view) for row, view in zip(group, views, strict=True)]
        with torch.no_grad():
            for (_, dtype, lives), view in zip(group, views, strict=True):
                for live in lives:
                    # An asynchronous copy would cast on the device, in extra memory.
                    is_async = live.device.type == "cuda" and live.dtype == dtype and room <= size
                    live.detach().copy_(view, non_blocking=is_async)
                    if is_async:
                        devices.add(live.device)
        for device in devices:
            events.append(torch.cuda.Event(blocking=True))
            events[-1].record(torch.cuda.current_stream(device))
        for row, sent in zip(group, sums.of(views), strict=True):
            if id(row) in checked:
                check.expect(row[2], [sent] * len(row[2]))
    for _, events in buffers:
        _wait(events)


class Array(NamedTuple):
    """A JAX array to restore."""

    #: Untouched host memory for its shards.
    shards: dict[Key, Any]
    #: Makes the array, and frees that memory.
    make: Make
    #: The array that it replaces, which may be abstract.
    old: Any
    may_free: bool


def to_jax(arrays: list[Array], state: Any) -> Turns:
    """Makes arrays of JAX, each from the host memory of its shards. Empties `arrays`."""
    # The script may have other references to the old arrays, so they stay if there is room.
    has_room = _jax.has_room_for([array.old for array in arrays])
    unused = set() if has_room else _unused(arrays, state)
    if unused:
        logger.warning(
            "the devices have no room for a second copy of the state, so restore deletes the "
            "arrays that it replaces: use only those in its result"
        )
    sampled, samples = _sampled(arrays), []
    arrays.reverse()
    sent: list[Any] = []
    while arrays:
        turn: dict[Key, Any] = {}
        group, size = [], 0
        while arrays and size < _BUFFER_BYTES_MAX and turn.keys().isdisjoint(arrays[-1].shards):
            group.append(array := arrays.pop())
            turn |= array.shards
            size += sum(shard.nbytes for shard in array.shards.values())
        yield list(turn.items())
        _jax.if_imported().block_until_ready(sent)
        for array in group:
            samples += [
                (array.make, getattr(key, "offset", (0,) * shard.ndim), transfers.samples_of(shard))
                for key, shard in array.shards.items()
                if id(shard) in sampled
            ]
            if id(array.old) in unused and not _jax.is_deleted(array.old):
                array.old.delete()
        sent = [array.make() for array in group]
    for make, offset, expected in samples:
        # A weak type has been through a conversion, which may change the bits of a NaN.
        for data in () if make().weak_type else _jax.shards_at(make(), offset):
            transfers.check_upload(data, expected)


def _sampled(arrays: list[Array]) -> set[int]:
    """The ids of the shards to compare after their upload."""
    shards = [shard for array in arrays for shard in array.shards.values()]
    return {id(shards[index]) for index in transfers.chosen_shards(shards, 4, 1 / 256)}


def _unused(arrays: list[Array], state: Any) -> set[int]:
    """The ids of the old arrays to delete: those that are replaced at all their paths."""
    old = [it.old for it in arrays if it.may_free and _jax.is_worth_freeing(it.old)]
    uses = collections.Counter(_buffers(state))
    uses.subtract(buffer for array in old for buffer in _jax.buffers(array))
    return {id(array) for array in old if not any(uses[it] for it in _jax.buffers(array))}


def _buffers(state: Any) -> Iterator[Any]:
    for _, leaf in _tree.leaves(state, tensors=False):
        yield from _buffers(leaf.state_dict()) if _tree.is_object(leaf) else _jax.buffers(leaf)


def _wait(events: list[Any]) -> None:
    while events:
        events.pop().synchronize()


def _room(row: Row) -> int:
    size: int = row[2][0].numel() * row[1].itemsize
    return size + -size % _ALIGN


def _split(row: Row, size: int) -> Iterator[Row]:
    """Divides a tensor into boxes of at most `size` bytes, each contiguous in the checkpoint."""
    key, dtype, lives = row
    # Subclasses may not support slicing, and the elements of float4 have no addresses.
    is_plain = all(type(live) in _types.plain_tensor_types() for live in lives)
    if _room(row) <= size or not is_plain or "float4" in str(dtype):
        yield row
        return
    shape = tuple(lives[0].shape)
    full = Part(key, shape, (0,) * len(shape), shape, None) if isinstance(key, str) else key
    dim = next(dim for dim, length in enumerate(shape) if length > 1)
    step = max(1, size * shape[dim] // _room(row))
    for start in range(0, shape[dim], step):
        boxes = [live.detach().narrow(dim, start, min(step, shape[dim] - start)) for live in lives]
        offset = (*full.offset[:dim], full.offset[dim] + start, *full.offset[dim + 1 :])
        part = full._replace(offset=offset, size=tuple(boxes[0].shape))
        yield from _split((part, dtype, boxes), size)


def _groups(rows: Sequence[Row], size: int) -> Iterator[list[Row]]:
    """Groups of neighbours with at most `size` bytes, or with one larger tensor."""
    group: list[Row] = []
    total = 0
    for row in rows:
        if group and total + _room(row) > size:
            yield group
            group, total = [], 0
        group.append(row)
        total += _room(row)
    if group:
        yield group
