"""Both generations of Orbax's manager, with sharded and replicated arrays and a Grain iterator."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import grain
import jax
import numpy as np
import orbax.checkpoint as ocp
from jax._src.distributed import global_state
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from orbax.checkpoint import v1

from comparison.managers.loop import WIDTH, updated


class _Trainer:
    """Computes with numpy, because compiling would take longer than the whole job."""

    def __init__(self, job: Any) -> None:
        self.job = job
        rows = grain.MapDataset.range(job.rank, 100_000, job.nodes)
        self.rows = iter(rows.to_iter_dataset(grain.ReadOptions(0, 0)))
        self._set(np.split(np.arange(WIDTH), job.nodes)[job.rank], 0)
        self.manager = self.open()

    def _set(self, weights: Any, count: int) -> None:
        def array(local: Any, shape: tuple[int, ...], *axes: str) -> jax.Array:
            sharding = NamedSharding(Mesh(jax.devices(), ("x",)), PartitionSpec(*axes))
            return jax.make_array_from_callback(shape, sharding, lambda _: np.array(local, "f4"))

        self.tree = {"weights": array(weights, (WIDTH,), "x"), "count": array(count, ())}

    def state(self) -> tuple[Any, ...]:
        local = {name: it.addressable_data(0).tolist() for name, it in self.tree.items()}
        return local["weights"], local["count"], self.rows.get_state()["next_index"]

    def train(self, step: int) -> None:
        if self.job.nodes > 1:
            global_state.client.wait_at_barrier(f"train-{step}", 600_000)
        weights, count, _ = self.state()
        self._set(updated(np.array(weights), next(self.rows), self.job.index), count + 1)

    def close(self) -> None:
        self.manager.close()


class _V0(_Trainer):
    def open(self) -> Any:
        options = ocp.CheckpointManagerOptions(
            self.job.interval, enable_async_checkpointing=self.job.is_async
        )
        return ocp.CheckpointManager(self.job.native, options=options)

    def resume(self) -> int:
        step = self.job.requested or self.manager.latest_step()
        if step is None:
            return 0
        items = {"state": ocp.args.StandardRestore(self.tree)}
        if not self.job.excludes_data:
            items["data"] = grain.checkpoint.CheckpointRestore(self.rows)
        self.tree = self.manager.restore(step, args=ocp.args.Composite(**items))["state"]
        return step

    def save(self, step: int, is_last: bool) -> None:
        items = ocp.args.Composite(
            state=ocp.args.StandardSave(self.tree), data=grain.checkpoint.CheckpointSave(self.rows)
        )
        self.manager.save(step, args=items, force=is_last)


class _V1(_Trainer):
    def open(self) -> Any:
        policy = v1.training.save_decision_policies.FixedIntervalPolicy(self.job.interval)
        return v1.training.Checkpointer(self.job.native, save_decision_policy=policy)

    def resume(self) -> int:
        if self.manager.latest is None:
            return 0
        step = self.job.requested or self.manager.latest.step
        items = {"state": self.tree}
        if not self.job.excludes_data:
            items["data"] = self.rows
        self.tree = self.manager.load_checkpointables(self.job.requested, items)["state"]
        return step

    def save(self, step: int, is_last: bool) -> None:
        items = {"state": self.tree, "data": self.rows}
        if self.job.is_async:
            self.manager.save_checkpointables_async(step, items, force=is_last)
        else:
            self.manager.save_checkpointables(step, items, force=is_last)


def trainer(job: Any) -> _Trainer:
    if job.nodes > 1:
        jax.distributed.initialize(
            job.coordinator, job.nodes, job.rank, cluster_detection_method="deactivate"
        )
    return _V0(job) if job.manager == "orbax-v0" else _V1(job)


def read(folder: str, step: int) -> list[Any]:
    """The weights, the count and the data positions of a native step."""
    path = Path(folder, str(step))
    on_host = dict.fromkeys(["weights", "count"], ocp.RestoreArgs(restore_type=np.ndarray))
    tree = ocp.PyTreeCheckpointer().restore(path / "state", restore_args=on_host)
    positions = [json.loads(it.read_text())["next_index"] for it in path.glob("data/process_*")]
    return [tree["weights"].tolist(), tree["count"].tolist(), positions]
