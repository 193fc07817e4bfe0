"""The stall of a save through other checkpoint libraries that have tierkeep as their storage."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import jax
import orbax.checkpoint as ocp
import torch
import torch.distributed.checkpoint as dcp
from direct import RAM_ONLY
from harness import THREADS, Samples, seconds_of, settle
from torch_checkpointing import CheckpointManager
from workloads import State, copy_into

import tierkeep.orbax
import tierkeep.torch
import tierkeep.torch_checkpointing

#: A function that saves a step, and one that waits for the rest of that save.
Saver = tuple[Callable[[int], object], Callable[[], object]]


def with_dcp(run: Path, state: State) -> Saver:
    store, futures = torch.distributed.HashStore(), []
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)

    def save(step: int) -> None:
        writer = tierkeep.torch.StorageWriter(run / f"step-{step}", level="ram", **RAM_ONLY)
        futures.append(dcp.async_save(state, storage_writer=writer))

    return save, lambda: futures.pop().result()


def with_orbax(run: Path, state: State) -> Saver:
    arrays = [jax.numpy.asarray(tensor.numpy()) for tensor in state.values()]
    handler = tierkeep.orbax.Handler(level="ram", **RAM_ONLY)
    manager, args = ocp.CheckpointManager(run, item_handlers=handler), tierkeep.orbax.Save(arrays)
    return lambda step: manager.save(step, args=args), manager.wait_until_finished


def with_torch_checkpointing(run: Path, state: State) -> Saver:
    config = CheckpointManager.Config.with_sync_save()
    config = tierkeep.torch_checkpointing.configured(config, level="ram", **RAM_ONLY)
    manager = CheckpointManager(config)
    return lambda step: manager.save(f"{run}/step_{step}", {"state": state}), lambda: None


def without_storage(run: Path, state: State) -> Saver:
    sink = SimpleNamespace(write=len, flush=lambda: None)
    return lambda step: torch.save(state, sink), lambda: None


LIBRARIES = {
    "stall through DCP": with_dcp,
    "stall through Orbax": with_orbax,
    "synchronous save through torch_checkpointing": with_torch_checkpointing,
    "of that, its `torch.save` without any storage": without_storage,
}


def saves(folder: Path, name: str, source: State, rounds: int) -> Samples:
    torch.set_num_threads(THREADS)
    other = {key: torch.empty_like(tensor) for key, tensor in source.items()}
    save, wait = LIBRARIES[name](folder / "run", source)
    ours, copies = [], []
    for step in range(1, rounds + 3):
        ours.append(seconds_of(lambda step=step: save(step)))
        wait()
        settle()
        copies.append(seconds_of(lambda: copy_into(other, source)))
        settle()
    return {"save": ours[2:], "copy": copies[2:]}
