"""Reads any box of a tensor whose saved or live shards are subclasses with several parts.

As in torch's distributed checkpoints, both sides are cut with their own `narrow`, and the values
move with their own `copy_`. So tierkeep never assumes what the parts of a class mean.
"""

from __future__ import annotations

import functools
import math
from typing import Any, NamedTuple

from tierkeep._restore import _merge
from tierkeep._restore._builder import Builder, Part, empty
from tierkeep._state import _encoded, _markers, _subclasses, _types
from tierkeep._state._paths import Keys, place
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError

Shape = tuple[int, ...]


class Shard(NamedTuple):
    """A saved box of a tensor."""

    offset: Shape
    size: Shape
    #: The marker of a tensor with the size of the box, or a `Part` of a plain tensor.
    saved: Any


class Form(NamedTuple):
    """The shape of a saved tensor, and its dtype of torch."""

    shape: Shape
    dtype: Any


class CannotReshardError(InvalidError):
    """The class of a shard has refused to cut or to copy it."""


class SavedShards:
    """The shards in one checkpoint. The methods take the marker of a plain tensor, of a `Subclass`
    or of a `ShardedSubclass`. `ranks` are the shards of all ranks, if the caller has them already.
    """

    def __init__(self, builder: Builder, ranks: list[Found] | None = None) -> None:
        # Not the builder itself, because a reference cycle would keep its tensors alive.
        self._found = builder.found
        self._table = builder.table
        self._allow_pickle = builder.allow_pickle
        self._given = ranks
        self._tables: dict[int, _merge.Table] = dict(builder.others)

    def form(self, saved: Any, keys: Keys) -> Form:
        """The form of the unsharded tensor. A `Subclass` records no dtype."""
        if isinstance(saved, _markers.Tensor):
            dtype, shape = self._entry(saved, keys)
            return Form(shape, getattr(_types.library("torch"), _types.TORCH_DTYPES[dtype]))
        fields = [saved.fields["shape"], saved.fields.get("dtype")]
        return Form(*self.new_builder().make(fields, keys)())

    def new_builder(self) -> Builder:
        """A builder for one read, which knows the tensors of all shards found so far."""
        return Builder(self._found, self._allow_pickle, self._tables, table=self._table)

    def own(self, saved: Any, keys: Keys) -> list[Shard]:
        """The shards that the marker itself describes, and that other ranks do not add to it."""
        if _is_sharded_subclass(saved):
            rows = _markers.here(saved.fields["shards"]).entries
            rows = [row for row in rows if not isinstance(row[1], _markers.Foreign)]
            return [
                Shard(_encoded.shard_offset(key), self.form(shard, keys).shape, shard)
                for key, shard in rows
            ]
        shape = self.form(saved, keys).shape
        origin = (0,) * len(shape)
        if isinstance(saved, _markers.Tensor):
            return [Shard(origin, shape, Part(saved.name, shape, origin, shape, saved.rank))]
        return [Shard(origin, shape, saved)]

    def all(self, saved: Any, keys: Keys) -> list[Shard]:
        """The shards of all ranks. If their sizes differ, only some may be subclasses."""
        name = _name_of(saved)
        markers = self._by_name.get(name)
        if not markers:
            return self.own(saved, keys)
        shape = self.form(markers[0], keys).shape
        shards = {}
        for offset, size in self._plain_boxes.get(name, ()):
            shards[offset] = Shard(offset, size, Part(f"{name}#", shape, offset, size, None))
        for marker in markers:
            for shard in self.own(marker, keys):
                shards.setdefault(shard.offset, shard)
        return list(shards.values())

    def is_mixed(self, saved: _markers.Tensor) -> bool:
        """Whether other ranks have saved their shards of this plain tensor as subclasses."""
        return saved.name.endswith("#") and _name_of(saved) in self._by_name

    def may_need_subclass(self, saved: _markers.Tensor, offset: Shape, size: Shape) -> bool:
        """Like `is_mixed`, for a rank that needs this box. It reads the manifests of other ranks
        only if this rank has not saved the box, and the shards may differ in size.
        """
        own = self._own_boxes.get(saved.name, [])
        if (offset, size) in own:
            return False
        if own and _is_even(*own[0], self._table[saved.name][1]):
            return False
        return self.is_mixed(saved)

    @functools.cached_property
    def _own_boxes(self) -> dict[str, list[tuple[Shape, Shape]]]:
        boxes: dict[str, list[tuple[Shape, Shape]]] = {}
        for name, offset, size in getattr(self._found, "boxes", ()):
            boxes.setdefault(name, []).append((tuple(offset), tuple(size)))
        return boxes

    @functools.cached_property
    def _ranks(self) -> list[Found]:
        found = self._found
        if self._given is not None:
            return self._given
        return [found, *found.others()] if isinstance(found, Found) else []

    @functools.cached_property
    def _by_name(self) -> dict[str, list[Any]]:
        markers: dict[str, list[Any]] = {}
        for found in self._ranks:
            table = found.tensors
            if any(map(_may_be_part, table)):
                self._tables[found.rank] = table
                for marker in _markers.find(found.tree, _is_sharded_subclass):
                    markers.setdefault(_name_of(marker), []).append(marker)
        return markers

    @functools.cached_property
    def _plain_boxes(self) -> dict[str, list[tuple[Shape, Shape]]]:
        boxes: dict[str, list[tuple[Shape, Shape]]] = {}
        for found in self._ranks:
            for name, offset, size in found.boxes:
                if name[:-1] in self._by_name:
                    boxes.setdefault(name[:-1], []).append((tuple(offset), tuple(size)))
        return boxes

    def unsharded(self, saved: Any, keys: Keys) -> Any:
        """The values of all shards in one plain tensor."""
        shape, dtype = self.form(saved, keys)
        tensor = _types.library("torch").empty(shape, dtype=dtype, device="cpu")
        self.read_into(tensor, (0,) * len(shape), saved, keys)
        return tensor

    def read_into(self, target: Any, offset: Shape, saved: Any, keys: Keys) -> None:
        """Fills `target` with the box of the saved tensor that begins at `offset`.

        Raises:
            CannotReshardError: `target` may be partly filled.
        """
        wanted = Shard(offset, tuple(target.shape), None)
        shards = [shard for shard in self.all(saved, keys) if 0 not in _common(shard, wanted).size]
        elements = sum(math.prod(_common(shard, wanted).size) for shard in shards)
        if elements != target.numel():
            raise CannotReshardError(
                f"{place(keys)}: the ranks have saved {elements} of the {target.numel()} elements "
                f"at {list(offset)}. Save the state on all ranks that hold a part of it"
            )
        for shard in shards:
            common = _common(shard, wanted)
            source, start = self._read(shard, common, keys, target)
            try:
                _copy(target, offset, source, start, common)
            except Exception as error:
                raise CannotReshardError(
                    f"{place(keys)}: cannot be resharded, because torch cannot copy the part "
                    f"{list(common.size)} at {list(common.offset)} from a {type(source).__name__} "
                    f"to a {type(target).__name__} ({type(error).__name__}: {error}). Resume with "
                    "the mesh and the precision that saved the checkpoint"
                ) from error

    def _read(self, shard: Shard, common: Shard, keys: Keys, like: Any) -> tuple[Any, Shape]:
        """A tensor that contains the box `common`, and its offset."""
        builder = self.new_builder()
        if isinstance(shard.saved, Part):
            marker = _markers.Tensor(shard.saved.name, "torch", False, shard.saved.rank)
            memory = empty("torch", self._entry(marker, keys)[0], common.size, keys)
            part = shard.saved._replace(offset=common.offset, size=common.size)
            builder.found.read([[(part, memory)]])
            return memory, common.offset
        make = builder.make(shard.saved, keys, like)
        builder.read(None)
        return make(), shard.offset

    def _entry(self, marker: _markers.Tensor, keys: Keys) -> tuple[str, Shape]:
        is_own = marker.rank is None and marker.name in self._table
        for found in () if is_own else self._ranks:
            if found.rank not in self._tables:
                self._tables[found.rank] = found.tensors
        return self.new_builder().entry(marker, keys)


def _is_even(offset: Shape, size: Shape, shape: Shape) -> bool:
    """Whether this shard shows that all have its size. The last one may be a remainder."""
    for start, length, total in zip(offset, size, shape, strict=True):
        if start % length or total % length or 0 < start == total - length:
            return False
    return True


def _may_be_part(name: str) -> bool:
    return "/shards/" in name


def _name_of(saved: Any) -> str:
    """The path at which a sharded tensor was saved. Empty for other tensors."""
    if isinstance(saved, _markers.Tensor):
        return saved.name[:-1] if saved.name.endswith("#") else ""
    return str(_markers.here(saved.fields.get("name", "")))


def _is_sharded_subclass(saved: Any) -> bool:
    return _encoded.kind_of(saved) is _encoded.ShardedSubclass


def _common(one: Shard, other: Shard) -> Shard:
    offset = tuple(map(max, one.offset, other.offset))
    size = []
    for dim, start in enumerate(offset):
        end = min(one.offset[dim] + one.size[dim], other.offset[dim] + other.size[dim])
        size.append(max(0, end - start))
    return Shard(offset, tuple(size), None)


def _narrowed(tensor: Any, offset: Shape, box: Shard) -> Any:
    for dim, length in enumerate(box.size):
        if length < tensor.shape[dim]:
            tensor = tensor.narrow(dim, box.offset[dim] - offset[dim], length)
    return tensor


def _copy(target: Any, offset: Shape, source: Any, start: Shape, box: Shard) -> None:
    with _types.library("torch").no_grad():
        view = _narrowed(target, offset, box)
        if _storages(view).isdisjoint(_storages(target)):
            raise TypeError("narrow returns a copy, and not a view")
        source = _narrowed(_subclasses.unwrapped(source), start, box)
        view.copy_(_subclasses.mapped(source, lambda part: part.to(target.device)))


def _storages(tensor: Any) -> set[int]:
    return {part.untyped_storage().data_ptr() for part in _subclasses.plain_parts(tensor)}
