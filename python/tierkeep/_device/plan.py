"""Divides the copies of a save into stages. It calls no library."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple


class Copy(NamedTuple):
    """A tensor on a device, and its place in a slot."""

    tensor: Any
    offset: int
    size: int
    #: It belongs to a guarded optimizer, so it may be copied while training continues.
    is_late: bool


class Part(NamedTuple):
    """A range of the slot that one call of the driver fills."""

    #: The index of the `Copy`.
    copy: int
    start: int
    end: int


class Limits(NamedTuple):
    """What the stages must observe."""

    stage_bytes: int
    stage_parts: int
    #: No part crosses a multiple of this, or the end of the pinned bytes.
    piece_bytes: int
    pinned: int


def stages(copies: Iterable[tuple[Part, bool]], limits: Limits) -> list[list[Part]]:
    """Groups of neighbouring parts. Each copy comes with whether its tensor is contiguous."""
    found: list[list[Part]] = []
    for copy, is_contiguous in copies:
        for part in _parts(copy, limits):
            # Each stage of a strided tensor would make its own contiguous copy on the device.
            may_begin = is_contiguous or part.start == copy.start
            if not found or (may_begin and not _has_room(found[-1], part, limits)):
                found.append([])
            found[-1].append(part)
    return found


def _has_room(stage: list[Part], part: Part, limits: Limits) -> bool:
    return part.end - stage[0].start <= limits.stage_bytes and len(stage) < limits.stage_parts


def _parts(copy: Part, limits: Limits) -> Iterator[Part]:
    start = copy.start
    while start < copy.end:
        end_of_piece = start - start % limits.piece_bytes + limits.piece_bytes
        end = min(copy.end, end_of_piece, start + limits.stage_bytes)
        if start < limits.pinned:
            end = min(end, limits.pinned)
        yield Part(copy.copy, start, end)
        start = end
