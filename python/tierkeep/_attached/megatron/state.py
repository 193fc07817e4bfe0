"""Turns the sharded state dict of one rank into a state for a Checkpointer, and back.

    tensors   each `ShardedTensor`, by its key and its place in the whole tensor
    objects   each `ShardedObject`, and all values that are not sharded, as one `torch.save`
    loader    the file of an external data loader, if this rank has one

# Invariants

- The state refers to Megatron's own tensors, so a save copies them once and a restore fills them.
- Objects are read with `weights_only=True`, which runs no code from the checkpoint.
- A large tensor that several ranks hold is stored by one of them.
"""

from __future__ import annotations

import argparse
import io
import pickle
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from megatron.core import safe_globals
from megatron.core.dist_checkpointing import dict_utils, mapping, state_dict_utils, utils

from tierkeep._state._sharded import Box, Pieces
from tierkeep.errors import InvalidError

TENSORS = "tensors"
OBJECTS = "objects"
LOADER = "loader"

#: Each rank stores its own copy of a smaller tensor. Such a one may be a statistic that differs
#: between the ranks, although Megatron calls them replicas.
_SHARED_BYTES_MIN = 1 << 18

#: The ranks that hold each shard, if there are several.
Holders = dict[str, tuple[int, ...]]


class Shards(NamedTuple):
    tensors: dict[str, torch.Tensor]
    #: By the unique key of each `ShardedObject`.
    objects: dict[str, Any]


class Objects(NamedTuple):
    common: dict[str, Any]
    sharded: dict[str, Any]


def split(state_dict: dict[str, Any]) -> tuple[Shards, dict[str, Any]]:
    """The shards of a state dict that is to be saved, and its other values."""
    padding = _padding_in(state_dict)
    utils.force_all_tensors_to_non_fp8(state_dict)
    sharded, common = state_dict_utils.save_preprocess(state_dict, False)
    return _shards(sharded, padding), common


class Template:
    """The sharded state dict that Megatron wants to have filled."""

    def __init__(self, state_dict: dict[str, Any]) -> None:
        padding = _padding_in(state_dict)
        utils.force_all_tensors_to_non_fp8(state_dict)
        sharded, self._not_stored, self._factories = state_dict_utils.load_preprocess(state_dict)
        self._sharded, _ = utils.extract_sharded_base(sharded)
        self.shards = _shards(self._sharded, padding)

    def loaded(self, objects: Objects) -> dict[str, Any]:
        """The result of the load, once the tensors are filled."""

        def value_of(shard: Any) -> Any:
            is_tensor = isinstance(shard, mapping.ShardedTensor)
            return shard.data if is_tensor else objects.sharded[shard.unique_key]

        state_dict = common_of(objects)
        dict_utils.merge(state_dict, self._not_stored)
        dict_utils.merge(state_dict, dict_utils.dict_list_map_outplace(value_of, self._sharded))
        merged: dict[str, Any] = mapping.apply_factory_merges(state_dict, self._factories)
        return merged


def common_of(objects: Objects) -> dict[str, Any]:
    """The values that are not sharded, in new containers."""
    common: dict[str, Any] = dict_utils.dict_list_map_outplace(lambda it: it, objects.common)
    return common


def _shards(sharded: dict[str, Any], padding: set[int]) -> Shards:
    shards = Shards({}, {})
    for shard in dict_utils.nested_values(sharded):
        if not isinstance(shard, mapping.ShardedTensor):
            shards.objects[shard.unique_key] = shard.data
        elif id(shard) not in padding and shard.data.numel():
            name = _name_of(shard)
            while name in shards.tensors:  # Two stages of a pipeline may share a rank.
                name += "+"
            shards.tensors[name] = shard.data.detach()
    return shards


def _name_of(shard: Any) -> str:
    place = [*shard.global_offset]
    if shard.flattened_range is not None:
        place.append(shard.flattened_range.start)
    return f"{shard.key}[{','.join(map(str, place))}]"


def _padding_in(state_dict: dict[str, Any]) -> set[int]:
    """The distributed optimizer fills its gaps with uninitialised memory, which may hold NaN."""
    found: set[int] = set()
    for entry in _dicts_in(state_dict.get("optimizer")):
        flag = entry.get("padding")
        if isinstance(flag, mapping.LocalNonpersistentObject) and flag.unwrap() is True:
            found.update(map(id, entry.values()))
    return found


def _dicts_in(value: Any) -> Iterator[dict[Any, Any]]:
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _dicts_in(item)


def holders_of(shards: Shards, group: Any) -> Holders:
    """All ranks of the data-parallel `group` call this."""
    own = {name for name, tensor in shards.tensors.items() if tensor.nbytes >= _SHARED_BYTES_MIN}
    ranks = torch.distributed.get_process_group_ranks(group)
    held: list[Any] = [None] * len(ranks)
    torch.distributed.all_gather_object(held, sorted(own), group)
    holders: dict[str, list[int]] = {name: [] for name in own}
    for rank, names in sorted(zip(ranks, held, strict=True)):
        for name in own.intersection(names):
            holders[name].append(rank)
    return {name: tuple(ranks) for name, ranks in holders.items() if len(ranks) > 1}


def without_overlaps(tensors: dict[str, torch.Tensor]) -> list[dict[str, torch.Tensor]]:
    """Groups in which no two tensors share memory, as a restore needs them. In float32, the weights
    of the distributed optimizer are slices of the model's.
    """
    groups: list[dict[str, torch.Tensor]] = [{}]
    ends = [0]
    for name, tensor in sorted(tensors.items(), key=lambda item: item[1].data_ptr()):
        start = tensor.data_ptr()
        if min(ends) > start:
            groups.append({})
            ends.append(0)
        index = next(index for index, end in enumerate(ends) if end <= start)
        groups[index][name] = tensor
        ends[index] = start + tensor.nbytes
    return groups


def marked(plain: dict[str, torch.Tensor], holders: Holders) -> dict[str, Any]:
    """The tensors, of which those with several holders say so."""
    tensors: dict[str, Any] = dict(plain)
    for name in holders.keys() & tensors.keys():
        tensor = tensors[name]
        tensors[name] = Pieces(tuple(tensor.shape), tensor.dtype)
        tensors[name].boxes.append(Box((0,) * tensor.ndim, tensor, holders[name]))
    return tensors


def encode(objects: Objects) -> bytes:
    """Megatron's arguments and configuration refer to live objects, such as its timers and the
    model. A load only compares their plain values with those of the job, so the rest is left out.
    """
    common = dict(objects.common)
    common["args"] = argparse.Namespace(**_plain_part(vars(common["args"])))
    common["run_config"] = _plain_part(common["run_config"])
    torch.save([common, objects.sharded], file := io.BytesIO())
    return file.getvalue()


def decode(data: bytes) -> Objects:
    """Raises `InvalidError` for an object whose type could run code."""
    safe_globals.register_safe_globals()
    try:
        return Objects(*torch.load(io.BytesIO(data), map_location="cpu", weights_only=True))
    except pickle.UnpicklingError as error:
        types = torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(data))
        raise InvalidError(
            f"Megatron's state holds objects that tierkeep cannot read without running their code "
            f"({', '.join(types)}): if you trust these types, pass them to "
            "torch.serialization.add_safe_globals before the training begins"
        ) from error


def _plain_part(values: dict[Any, Any]) -> dict[Any, Any]:
    part = {}
    for key, value in values.items():
        if type(value) is dict:
            part[key] = _plain_part(value)
        elif _is_plain(value):
            part[key] = value
    return part


def _is_plain(value: Any) -> bool:
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return type(value) in (type(None), bool, int, float, str)
