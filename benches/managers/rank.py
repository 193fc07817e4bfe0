"""One rank of the benchmark. Rank 0 prints its measurements as one line of JSON."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

import tierkeep
from tierkeep._job.managers import run

RANK = int(os.environ["RANK"])
SHARD_BYTES = int(os.environ["SHARD_BYTES"])
LAYERS = 24
#: Each layer has weights and two moments, of 1,024 floats a row. Two ranks share the rows.
ROWS = 2 * (SHARD_BYTES // (LAYERS * 3 * 4096))
WARM_UP, ROUNDS = 3, 5


class Orbax:
    def __init__(self) -> None:
        import jax
        from jax.experimental import multihost_utils
        from orbax.checkpoint import v1

        address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        jax.distributed.initialize(address, 2, RANK, cluster_detection_method="deactivate")
        self._jax = jax
        self._training = v1.training
        self.barrier = lambda: multihost_utils.sync_global_devices("round")
        sharding = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), ("x",)), jax.P("x"))
        like = jax.ShapeDtypeStruct((ROWS, 1024), "float32", sharding=sharding)
        self._state = {f"array{index}": like for index in range(3 * LAYERS)}

    def fill(self) -> None:
        random = np.random.default_rng(RANK)
        for name, like in self._state.items():
            self._state[name] = self._jax.make_array_from_callback(
                like.shape, like.sharding, lambda _: random.random((ROWS // 2, 1024), "float32")
            )

    def open(self, folder: str, interval: int) -> None:
        self._manager = self._training.Checkpointer(
            folder,
            save_decision_policy=self._training.save_decision_policies.FixedIntervalPolicy(
                interval
            ),
            preservation_policy=self._training.preservation_policies.LatestN(2),
        )

    def save(self, step: int) -> None:
        self._manager.save_async(step, self._state)

    def wait(self) -> None:
        self._manager.wait()

    def load(self) -> int:
        self._state = self._jax.block_until_ready(self._manager.load(None, self._state))
        return int(self._manager.latest.step)


class Titan:
    def __init__(self) -> None:
        import torch
        from torch.distributed.fsdp import fully_shard
        from torchtitan.components import checkpointer, optim

        torch.distributed.init_process_group("gloo")
        self.barrier = torch.distributed.barrier
        self._config = checkpointer.CheckpointManager.Config
        self._step = 0
        model = torch.nn.Sequential(*(torch.nn.Linear(1024, ROWS, False) for _ in range(LAYERS)))
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (2,)))
        adamw = optim.AdamW.Config(pattern=".*", lr=0.01, fused=False, foreach=False)
        optimizers = optim.OptimizersContainer.Config(optimizers=[adamw]).build(model_parts=[model])
        optimizers.state_dict()  # Creates the moments, which both kinds of resume need.
        schedulers = optim.LRSchedulersContainer.Config().build(
            optimizers=optimizers, training_steps=1000
        )
        self._parts = {
            "model_parts": [model],
            "optimizers": optimizers,
            "lr_schedulers": schedulers,
        }

    def state_dict(self) -> dict[str, int]:
        return {"step": self._step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._step = state["step"]

    def fill(self) -> None:
        """The model has its values from the start, and DCP does not compress the moments."""

    def open(self, folder: str, interval: int) -> None:
        config = self._config(folder=folder, interval=interval, keep_latest_k=2, async_mode="async")
        self._manager = config.build(
            **self._parts, ema=None, extra_states={"train_state": self}, sd_adapter=None
        )

    def save(self, step: int) -> None:
        self._step = step
        self._manager.save(step)

    def wait(self) -> None:
        self._manager.maybe_wait_for_saving()

    def load(self) -> int:
        self._manager.load()
        return self._step


def seconds(work: Callable[..., object], *arguments: object) -> float:
    begun = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - begun


def train(matrix: Any) -> None:
    for _ in range(20):
        _ = matrix @ matrix


def saves(framework: Orbax | Titan, wait: Callable[[], None]) -> list[dict[str, float]]:
    source = np.ones(SHARD_BYTES, np.uint8)
    target = source.copy()
    matrix = np.ones((256, 256), np.float32)
    rounds = []
    with ThreadPoolExecutor(1) as pool:
        for step in range(1, WARM_UP + ROUNDS + 1):
            framework.barrier()
            alone = float(np.median([seconds(train, matrix) for _ in range(30)]))
            framework.barrier()
            copy = seconds(np.copyto, target, source)
            framework.barrier()
            lost = stall = seconds(framework.save, step)
            background = pool.submit(wait)
            while not background.done():
                lost += seconds(train, matrix) - alone
            background.result()
            rounds.append({"copy": copy, "stall": stall, "lost": lost})
    return rounds[WARM_UP:]


def main(name: str, tool: str, phase: str, root: str) -> None:
    framework = Orbax() if name == "orbax" else Titan()
    if tool == "tierkeep":
        tierkeep.attach(f"{root}/run", every=1, disk_every=1000)
    framework.barrier()
    begun = time.perf_counter()
    framework.open(f"{root}/native", 1000 if tool == "tierkeep" else 1)
    if phase == "save":
        framework.fill()
        wait = framework.wait if tool == "native" else lambda: run._run.ckpt.wait_all("peer")
        rounds = saves(framework, wait)
    else:
        assert framework.load() == WARM_UP + ROUNDS
        framework.barrier()
        rounds = [{"resume": time.perf_counter() - begun}]
    framework.barrier()
    print(json.dumps(rounds), flush=True)
    sys.stdin.read()  # Until the benchmark kills the job.


if __name__ == "__main__":
    main(*sys.argv[1:])
