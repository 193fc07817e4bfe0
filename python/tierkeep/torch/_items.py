"""Turns the items of torch's planners into a tree of tierkeep, and back.

A planner flattens a state: `model.layers.0.weight` has the path `("model",
"layers.0.weight")`, which the planner keeps in its data. The saved tree is the nested one. So
a `Checkpointer`, `tierkeep.load` and JAX can read a run that torch wrote, and torch's loaders
can read a run that a `Checkpointer` wrote.
"""

from __future__ import annotations

import io
from abc import ABC, abstractmethod
from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import torch
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import SavePlan, WriteItem, WriteItemType

from tierkeep._restore import _merge
from tierkeep._restore._saved_shards import SavedShards
from tierkeep._state import _encoded, _gaps, _markers, _subclasses, _types
from tierkeep._state._sharded import Box, Pieces
from tierkeep._tierkeep import Found
from tierkeep.torch._compat import DCP_VERSION

Path = tuple[str | int, ...]


class Pickled(NamedTuple):
    """A value that a planner of torch has turned into bytes with `torch.save`."""

    data: bytes


# -- saving ----------------------------------------------------------------------------------


class Resolver(Protocol):
    """The part of torch's planners that is used here."""

    def resolve_data(self, item: Any, /) -> Any: ...


class Plain(ABC):
    """A planner that resolves items as torch's default planner does."""

    @abstractmethod
    def resolve_data(self, item: Any, /) -> Any: ...
    @abstractmethod
    def lookup_object(self, index: MetadataIndex, /) -> Any: ...


def tree(plan: SavePlan, planner: Resolver) -> dict[str, Any]:
    """The nested state with the items of a plan."""
    paths: Mapping[str, Path] = plan.planner_data if isinstance(plan.planner_data, dict) else {}
    pieces: dict[str, Pieces] = {}
    root: dict[str, Any] = {}
    for item in plan.items:
        fqn = item.index.fqn
        path = paths.get(fqn, (fqn,))
        if item.type == WriteItemType.BYTE_IO:
            _put(root, path, _value(item, planner))
            continue
        assert item.tensor_data is not None
        local = planner.resolve_data(item)
        assert isinstance(local, torch.Tensor)
        if fqn not in pieces:
            pieces[fqn] = Pieces(tuple(item.tensor_data.size), local.dtype)
            _put(root, path, pieces[fqn])
        if local.numel() > 0:
            offset = tuple(item.tensor_data.chunk.offsets)
            # `detach` may change a subclass, as it does the dtype of torchao's moments.
            shard = local if _subclasses.is_subclass(local) else local.detach()
            pieces[fqn].boxes.append(Box(offset, shard, ()))
    return root


def _value(item: WriteItem, planner: Resolver) -> Any:
    """A plain value as it is, as a `Checkpointer` stores it. Anything else as the bytes that torch
    makes of it. With another planner than torch's default, all values are bytes, because the
    planner may have changed them.
    """
    if isinstance(planner, Plain) or type(planner) is DefaultSavePlanner:
        found = planner.lookup_object(item.index)
        if _is_plain(found):
            return found
    data: io.BytesIO = planner.resolve_data(item)
    return Pickled(data.getvalue())


_PLAIN = (type(None), bool, int, float, complex, str, bytes, torch.Size, torch.dtype, torch.device)


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple, set, frozenset):
        return all(map(_is_plain, value))
    return type(value) in _PLAIN


def _put(root: Any, path: Path, value: Any) -> None:
    """Puts `value` at `path`, and makes the containers on the way: lists for
    numbers, dicts for other keys.
    """
    at = root
    for key, below in zip(path, (*path[1:], None), strict=True):
        made: Any = value if below is None else [] if isinstance(below, int) else {}
        if isinstance(at, list):
            assert isinstance(key, int)
            at.extend([_gaps.Gap()] * (key + 1 - len(at)))
            if isinstance(at[key], _gaps.Gap) or below is None:
                at[key] = made
        elif key not in at or below is None:
            at[key] = made
        at = at[key]


# -- loading ---------------------------------------------------------------------------------


class Leaf(NamedTuple):
    """A value in a checkpoint that torch's loaders can ask for."""

    path: Path
    #: The marker of a tensor, or the value itself.
    saved: Any
    #: The shard that has it in its tree.
    found: Found


def leaves(shards: list[Found]) -> dict[str, Leaf]:
    """Maps the names that torch uses to the values in the checkpoint. If several ranks have a
    value, the first one counts.
    """
    trees = [found.tree for found in shards]
    # One rank may have only the plain values of a list, and others its tensors.
    split = {path for tree in trees for path in _lists(tree, ())}
    all_of_it: dict[str, Leaf] = {}
    for found, tree in zip(shards, trees, strict=True):
        elsewhere = found.elsewhere
        for path, saved in _walk(tree, (), split):
            if isinstance(saved, _markers.Tensor) and not saved.name.endswith("#"):
                saved.rank = elsewhere.get(saved.name, found.rank)
            fqn = ".".join(map(str, path))
            known = all_of_it.get(fqn)
            is_mixed = known is not None and isinstance(known.saved, _markers.Tensor)
            if known is None or _gaps.is_gap(known.saved) or (is_mixed and has_parts(saved)):
                all_of_it[fqn] = Leaf(path, saved, found)
    return all_of_it


def has_parts(saved: Any) -> bool:
    """Whether `saved` is a tensor whose shards are subclasses with several parts."""
    return _encoded.kind_of(saved) is _encoded.ShardedSubclass


def _walk(saved: Any, path: Path, split: Container[Path]) -> Iterator[tuple[Path, Any]]:
    """Flattens a tree as torch's planners do: a list without tensors and dicts is one value."""
    if type(saved) is list and path not in split:
        yield path, saved
    elif (rows := _rows(saved)) is not None:
        for key, value in rows:
            yield from _walk(value, (*path, key), split)
    else:
        yield path, saved


def _lists(saved: Any, path: Path) -> Iterator[Path]:
    """The paths of lists that are flattened, because they contain tensors or dicts."""
    if type(saved) is list and not _is_leaf_list(saved):
        yield path
    for key, value in _rows(saved) or ():
        yield from _lists(value, (*path, key))


def _rows(saved: Any) -> list[tuple[str | int, Any]] | None:
    if isinstance(saved, _markers.Object):
        return _rows(saved.tree)
    if isinstance(saved, _markers.Mapping):
        # torch has no name for keys that are markers.
        named = ((k, v) for k, v in saved.entries if isinstance(k, str | int | float | bool))
        return [(str(key), value) for key, value in named if key != _markers.SCRIPT]
    return list(enumerate(saved)) if type(saved) is list else None


def _is_leaf_list(items: list[Any]) -> bool:
    def holds(value: Any) -> bool:
        value = value.tree if isinstance(value, _markers.Object) else value
        if isinstance(value, _markers.Tensor | _markers.Mapping) or has_parts(value):
            return True
        return type(value) is list and not _is_leaf_list(value)

    return not any(map(holds, items))


def metadata(places: dict[str, Leaf], shards: list[Found], subclasses: SavedShards) -> Metadata:
    """The metadata with which torch's loaders plan: every tensor with its
    chunks, and every other value.
    """
    boxes: dict[str, dict[tuple[tuple[int, ...], tuple[int, ...]], None]] = {}
    restorable: dict[str, tuple[str, tuple[int, ...]]] = {}
    tables: dict[int, _merge.Table] = {}
    for found in shards:
        tables[found.rank] = found.tensors
        for name, offset, shape in found.boxes:
            boxes.setdefault(name, {})[tuple(offset), tuple(shape)] = None
        restorable.update((n, form) for n, form in found.tensors.items() if n.endswith("#"))
    described: dict[str, TensorStorageMetadata | BytesStorageMetadata] = {}
    for fqn, leaf in places.items():
        saved = leaf.saved
        if has_parts(saved):
            described[fqn] = _subclass_metadata(leaf, subclasses)
            continue
        if not isinstance(saved, _markers.Tensor):
            described[fqn] = BytesStorageMetadata()
            continue
        rank = leaf.found.rank if saved.rank is None else saved.rank
        dtype, size = (
            restorable[saved.name] if saved.name in restorable else tables[rank][saved.name]
        )
        chunks = [
            ChunkStorageMetadata(torch.Size(offset), torch.Size(shape))
            for offset, shape in boxes.get(saved.name, {(((0,) * len(size)), size): None})
        ]
        properties = TensorProperties(dtype=getattr(torch, _types.TORCH_DTYPES[dtype]))
        described[fqn] = TensorStorageMetadata(properties, torch.Size(size), chunks)
    planner_data = {fqn: leaf.path for fqn, leaf in places.items()}
    merged = Metadata(state_dict_metadata=described, planner_data=planner_data, storage_data={})
    merged.version = DCP_VERSION
    return merged


def _subclass_metadata(leaf: Leaf, subclasses: SavedShards) -> TensorStorageMetadata:
    shape, dtype = subclasses.form(leaf.saved, leaf.path)
    chunks = [
        ChunkStorageMetadata(torch.Size(shard.offset), torch.Size(shard.size))
        for shard in subclasses.all(leaf.saved, leaf.path)
    ]
    return TensorStorageMetadata(TensorProperties(dtype=dtype), torch.Size(shape), chunks)


def is_pickled(saved: Any) -> bool:
    """Whether `saved` is a value that a planner of torch has turned into bytes."""
    name = f"{Pickled.__module__}:{Pickled.__qualname__}"
    return isinstance(saved, _markers.NamedTuple) and saved.type_name == name


def save_id(step: int, attempt: int) -> str:
    """The id of a save in torch's metadata. It is the same on all ranks and for readers."""
    return f"step {step} of attempt {attempt}"
