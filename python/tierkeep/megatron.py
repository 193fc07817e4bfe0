"""tierkeep under Megatron-core: `save` and `load` in place of those of `dist_checkpointing`.

    tierkeep.megatron.save({"model": model.sharded_state_dict()}, f"/ckpt/gpt/iter_{step}")
    state = tierkeep.megatron.load({"model": model.sharded_state_dict()}, f"/ckpt/gpt/iter_{step}")

Megatron's own code checks the shards and plans, as for its format `torch_dist`. So a checkpoint
loads on another number of ranks. tierkeep only takes the place of the files. Values that are not
sharded are in the same checkpoint, so that it has no second half.

Megatron has no public way to choose a writer. This module uses its private functions, and
`make test-hosts` tests it with the versions that python/tests/labs/hosts/table.py names.
"""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from megatron.core.dist_checkpointing import ShardedObject, serialization
from megatron.core.dist_checkpointing.strategies import torch as torch_dist

from tierkeep._base.settings._versions import expect_names
from tierkeep.torch import StorageReader, StorageWriter

_COMMON = "common_state"

expect_names("megatron-core", torch_dist, "_get_filesystem_reader", effect="`load` will fail")
expect_names(
    "megatron-core", torch_dist, "_replace_state_dict_keys_with_sharded_keys", effect="saves fail"
)


def save(sharded_state_dict: dict[str, Any], path: str | os.PathLike[str], **options: Any) -> None:
    """Saves a sharded state dict as one checkpoint of a tierkeep run. Call it on all ranks.

    Args:
        sharded_state_dict: The state to save, as for Megatron's `dist_checkpointing.save`.
        path: The run's directory or bucket URL, followed by a name that ends in the step number, as
            in `<run>/iter_0000100`.
        options: Other keyword arguments are passed to `tierkeep.torch.StorageWriter`. With
            `level="ram"`, the call returns as soon as the state has been copied to RAM. Use that
            setting in place of Megatron's asynchronous save.
    """
    sharded, common = serialization.save_preprocess(sharded_state_dict)
    sharded[_COMMON] = _common(common)
    by_key, _, _ = torch_dist._replace_state_dict_keys_with_sharded_keys(sharded, True)
    dcp.save(  # type: ignore[attr-defined]
        torch_dist.mcore_to_pyt_state_dict(by_key, False),
        storage_writer=StorageWriter(path, **options),
        planner=torch_dist.MCoreSavePlanner(flatten_state_dict=False),
    )


def load(
    sharded_state_dict: dict[str, Any], path: str | os.PathLike[str], **options: Any
) -> dict[str, Any]:
    """Loads a checkpoint into the tensors of a sharded state dict. Call it on all ranks.

    Load only checkpoints that you trust. Megatron unpickles all values that are not tensors, just
    as it does with its own files, and unpickling can run arbitrary code.

    Args:
        sharded_state_dict: The state to fill, as for Megatron's `dist_checkpointing.load`. If you
            pass `{}`, only the values that are not sharded are read, which is what Megatron's
            `load_common_state_dict` does.
        path: The checkpoint's path, as for `save`. To find the newest step, call
            `tierkeep.latest_step(run)`.
        options: Other keyword arguments are passed to `tierkeep.torch.StorageReader`.

    Returns:
        The loaded state, which you can pass to `load_state_dict`. It also contains the values that
        are not sharded.
    """
    serialization.force_all_tensors_to_non_fp8(sharded_state_dict)
    sharded, not_stored, factories = serialization.load_preprocess(sharded_state_dict)
    sharded, _ = serialization.extract_sharded_base(sharded)
    sharded[_COMMON] = _common(None)
    reader = StorageReader(path, **options)
    with mock.patch.object(torch_dist, "_get_filesystem_reader", return_value=reader):
        loaded = torch_dist.TorchDistLoadShardedStrategy().load(sharded, path)
    state = loaded.pop(_COMMON)
    for part in (not_stored, loaded):
        serialization.merge(state, part)
    merged: dict[str, Any] = serialization.apply_factory_merges(state, factories)
    return merged


def _common(values: Any) -> Any:
    """The values that are not sharded, as one object that rank 0 saves."""
    return ShardedObject(_COMMON, values, (1,), (0,), replica_id=dist.get_rank())
