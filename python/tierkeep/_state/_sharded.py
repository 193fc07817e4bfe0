"""Sharded tensors, of which each rank holds boxes: torch's DTensor, and classes with the protocol
of torch's distributed checkpoints (`__create_chunk_list__`, `__get_tensor_shard__`).

This module never imports torch: a script that has such a tensor has imported it.
"""

from __future__ import annotations

import functools
import sys
from typing import Any, NamedTuple

from tierkeep._state import _subclasses
from tierkeep.errors import InvalidError


class Box(NamedTuple):
    """A box of a tensor that this rank holds."""

    #: Where the box begins in the whole tensor, in elements.
    offset: tuple[int, ...]
    #: The tensor with the elements of the box. It is plain, except in a result of `layout_of`.
    local: Any
    #: The ranks that hold the same box, this one included, in rising order. Empty: unknown.
    ranks: tuple[int, ...]


class Sharded(NamedTuple):
    """A sharded tensor, as this rank holds it."""

    #: The shape of the whole tensor.
    shape: tuple[int, ...]
    #: The boxes of this rank. Boxes without elements are left out.
    boxes: tuple[Box, ...]
    #: All ranks that hold a part, in rising order. Empty: unknown.
    ranks: tuple[int, ...]
    #: A value that stays equal as long as the boxes stay where they are. None: there is none.
    layout: Any


class Pieces:
    """A sharded tensor that `tierkeep.torch` puts together from boxes of this rank."""

    #: See `Sharded.ranks`.
    ranks: tuple[int, ...] = ()

    def __init__(self, shape: tuple[int, ...], dtype: Any) -> None:
        self.shape, self.dtype = shape, dtype
        self.boxes: list[Box] = []

    def __create_chunk_list__(self) -> list[Any]:
        raise NotImplementedError("only tierkeep saves these")


class HasPartsError(InvalidError):
    """A shard is a subclass that must be taken apart first (`_state/torch/_taken_apart.py`)."""


def look(tensor: Any) -> Sharded | None:
    """Like `layout_of`, for a caller that reads or writes the memory of the boxes.

    Raises:
        InvalidError: also if a box is no plain tensor, and no wrapper of one.
    """
    sharded = layout_of(tensor)
    for box in sharded.boxes if sharded else ():
        if not _subclasses.is_subclass(box.local):
            continue
        what = f"its shard is a {type(box.local).__module__}.{type(box.local).__qualname__}"
        if _subclasses.has_parts(box.local):
            raise HasPartsError(
                f"{what}, which consists of several parts. This source cannot fill it: load the "
                "weights before you quantize the model"
            )
        raise InvalidError(
            f"{what}, which tierkeep cannot take apart: define __tensor_flatten__ and "
            "__tensor_unflatten__ in that class, or store the plain tensors that it is made of"
        )
    return sharded


def layout_of(tensor: Any) -> Sharded | None:
    """The boxes of `tensor` that this rank holds; None if `tensor` is not sharded.

    Raises:
        InvalidError: the local tensor is not a part of the value (a `Partial` placement), or
            does not lie in one box.
    """
    if not hasattr(type(tensor), "__create_chunk_list__"):
        return None
    if isinstance(tensor, Pieces):
        boxes = (box._replace(local=_subclasses.unwrapped(box.local)) for box in tensor.boxes)
        return Sharded(tensor.shape, tuple(boxes), tensor.ranks, None)
    mesh = getattr(tensor, "device_mesh", None)
    local: Any = getattr(tensor, "_local_tensor", None)
    if mesh is None or local is None or hasattr(local, "__create_chunk_list__"):
        return _by_protocol(tensor)
    shape = tuple(tensor.shape)
    offset, size, replica_ranks, ranks = _place(shape, mesh, tuple(tensor.placements))
    if 0 in size or not replica_ranks:
        return Sharded(shape, (), ranks, tensor._spec)
    if hasattr(local, "wait"):  # torch is still gathering it in the background.
        local = local.wait()
    if tuple(local.shape) != size:
        raise InvalidError(f"a DTensor of local shape {tuple(local.shape)}: must be {size}")
    box = Box(offset, _subclasses.unwrapped(local), replica_ranks)
    return Sharded(shape, (box,), ranks, tensor._spec)


@functools.lru_cache(maxsize=1 << 16)
def _place(
    shape: tuple[int, ...], mesh: Any, placements: tuple[Any, ...]
) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
    """(offset of the local tensor, its shape, ranks that hold the same one, all ranks
    of the mesh).
    """
    utils = sys.modules["torch"].distributed.tensor._utils
    ranks = tuple(sorted(mesh.mesh.flatten().tolist()))
    coordinate = mesh.get_coordinate()
    if coordinate is None:  # This rank is not in the mesh.
        return (), (0,), (), ranks
    for placement in placements:
        if placement.is_partial():
            raise InvalidError(
                "a DTensor that is not reduced yet (a Partial placement): "
                "store `tensor.redistribute(...)` with other placements"
            )
    size, offset = utils.compute_local_shape_and_global_offset(shape, mesh, placements)
    same = [
        slice(None) if placement.is_replicate() else index
        for placement, index in zip(placements, coordinate, strict=True)
    ]
    replica_ranks = tuple(sorted(mesh.mesh[tuple(same)].flatten().tolist()))
    return tuple(map(int, offset)), tuple(map(int, size)), replica_ranks, ranks


def _by_protocol(tensor: Any) -> Sharded:
    index_of = sys.modules["torch"].distributed.checkpoint.metadata.MetadataIndex
    boxes = []
    for index, chunk in enumerate(tensor.__create_chunk_list__()):
        if 0 not in chunk.sizes:
            local = tensor.__get_tensor_shard__(index_of("", chunk.offsets, index))
            boxes.append(Box(tuple(chunk.offsets), _subclasses.unwrapped(local), ()))
    return Sharded(tuple(tensor.shape), tuple(boxes), (), None)


def empty_like(tensor: Any, dtype: Any) -> Any:
    """New memory for the boxes that this rank holds, on the same device and
    sharded in the same way.
    """
    torch = sys.modules["torch"]
    with torch.no_grad():
        return torch.empty_like(tensor.detach(), dtype=dtype)


def empty_plain_like(tensor: Any, dtype: Any) -> Any:
    """Like `empty_like`, with plain shards also if those of `tensor` are subclasses."""
    local = getattr(tensor, "_local_tensor", None)
    if not _subclasses.is_subclass(local) or hasattr(local, "__create_chunk_list__"):
        return empty_like(tensor, dtype)
    shape = local_of(tensor).shape
    return with_local(tensor, sys.modules["torch"].empty(shape, dtype=dtype, device=tensor.device))


def local_of(tensor: Any) -> Any:
    """This rank's shard of a DTensor, or else `tensor` itself. Wrappers are removed."""
    return _subclasses.unwrapped(getattr(tensor, "_local_tensor", tensor))


def with_local(tensor: Any, local: Any) -> Any:
    """A DTensor that is sharded like `tensor`, and has this shard."""
    cls = sys.modules["torch"].distributed.tensor.DTensor
    form = {"shape": tensor.shape, "stride": tensor.stride()}
    made = cls.from_local(local, tensor.device_mesh, tensor.placements, run_check=False, **form)
    return made.to(tensor.device)  # FSDP may keep the shards on the CPU, and not on its mesh.
