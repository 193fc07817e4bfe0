"""Writes a step of an attached torchtitan job as its `CheckpointManager` does."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItem, WriteItemType

from tierkeep._cli.export import _dcp, _pickled
from tierkeep._cli.export._stored import TaskCheckpoint
from tierkeep._job.managers.run import RECORD
from tierkeep._state import _markers
from tierkeep._state._paths import Keys, place
from tierkeep._state._script import split_record
from tierkeep.errors import InvalidError

#: A rank that loads a slice of a tensor reads all chunks that overlap it.
_CHUNK_BYTES = 64 << 20


class _Planner(_dcp.Planner):
    """Splits large tensors along their first dimension, as FSDP does."""

    def create_local_plan(self) -> SavePlan:
        plan = super().create_local_plan()
        items = []
        for item in plan.items:
            items.extend(_chunks(item))
        self.plan = dataclasses.replace(plan, items=items)
        return self.plan

    def resolve_data(self, write_item: WriteItem) -> Any:
        if write_item.type is not WriteItemType.SHARD or write_item.tensor_data is None:
            return super().resolve_data(write_item)
        chunk = write_item.tensor_data.chunk
        unread = self._unread[self.state_dict[write_item.index.fqn]]
        return unread.read_box("torch", tuple(chunk.offsets), tuple(chunk.sizes))


def _chunks(item: WriteItem) -> list[WriteItem]:
    data = item.tensor_data
    if data is None:
        return [item]
    row_bytes = math.prod(data.size[1:]) * data.properties.dtype.itemsize
    if not data.size or data.size[0] * row_bytes <= _CHUNK_BYTES:
        return [item]
    rows = max(1, _CHUNK_BYTES // row_bytes)
    chunks = []
    for first in range(0, data.size[0], rows):
        offsets = torch.Size([first, *data.chunk.offsets[1:]])
        sizes = torch.Size([min(rows, data.size[0] - first), *data.size[1:]])
        part = dataclasses.replace(data, chunk=ChunkStorageMetadata(offsets, sizes))
        index = MetadataIndex(item.index.fqn, offsets)
        chunks.append(WriteItem(index, WriteItemType.SHARD, tensor_data=part))
    return chunks


def write(stored: TaskCheckpoint, folder: Path) -> None:
    """The weights are at the top of the state, beside the other entries."""
    planner = _Planner(stored, keep_names=True)
    state = _value(planner, stored.tree, ())
    for shard in stored.shard.others():
        _add_rank(state, split_record(shard.tree)[0], ())
    del state[RECORD]
    state.update(state.pop(_dcp.TORCHTITAN_MODEL, {}))
    _dcp.write_state(state, planner, folder)


def _value(planner: _Planner, saved: Any, keys: Keys) -> Any:
    if isinstance(saved, _markers.Tensor):
        return planner.value(saved, keys)
    if isinstance(saved, _markers.Mapping):
        return {key: _value(planner, item, (*keys, key)) for key, item in _entries(saved, keys)}
    if isinstance(saved, list):
        return [_value(planner, item, (*keys, at)) for at, item in enumerate(saved)]
    if isinstance(saved, bytes):
        return _pickled.opened(saved, keys)
    if saved is None or isinstance(saved, int | float | str):
        return saved
    raise InvalidError(
        f"tierkeep cannot write {place(keys)} in torchtitan's format, because it is stored as "
        f"{_markers.kind(saved)}: resume the job under tierkeep until torchtitan has saved a step"
    )


def _entries(saved: _markers.Mapping, keys: Keys) -> list[tuple[Any, Any]]:
    for key, _ in saved.entries:
        _pickled.check_key(key, keys)
    return saved.entries


def _add_rank(ours: Any, saved: Any, keys: Keys) -> None:
    """DCP stores the keys of all ranks. The gathered tree lacks those inside their pickles."""
    if isinstance(saved, bytes):
        _add_keys(ours, _pickled.opened(saved, keys))
    elif isinstance(saved, _markers.Mapping) and isinstance(ours, dict):
        for key, item in saved.entries:
            _add_rank(ours.get(key), item, (*keys, key))
    elif isinstance(saved, list) and isinstance(ours, list):
        for at, (our_item, item) in enumerate(zip(ours, saved, strict=False)):
            _add_rank(our_item, item, (*keys, at))


def _add_keys(ours: Any, theirs: Any) -> None:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key, item in theirs.items():
            if key in ours:
                _add_keys(ours[key], item)
            else:
                ours[key] = item
    elif isinstance(ours, list) and isinstance(theirs, list):
        for our_item, item in zip(ours, theirs, strict=False):
            _add_keys(our_item, item)
