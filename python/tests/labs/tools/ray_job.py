"""A Ray Train job whose worker fails once. Only `test_ray` starts it, without a network."""

import json
import logging
import os
import socket
from pathlib import Path

import numpy as np
import ray
import ray._private.node
import ray.train
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

import tierkeep

HERE = Path.cwd()


def loop() -> None:
    logging.getLogger("tierkeep").addHandler(logging.FileHandler(HERE / "log"))
    tierkeep.Checkpointer("relative").stop_requested()
    state = {"sum": np.zeros(1)}
    ckpt = tierkeep.Checkpointer(HERE / "run", every=2, agent="job")
    found = ckpt.restore(state)
    first = found.step if found else 0
    agent = Path(os.fsdecode(ckpt.settings["agent"])).with_name("run.lock").read_text()
    (HERE / f"agent-{first}").write_text(agent)
    for step in range(first + 1, 9):
        state["sum"] += step
        ckpt.step(step, state)
        if ray.train.get_preemption_info() is not None:
            ckpt.save(step, state)
        if step == 5 and not found:
            raise RuntimeError("Ray now kills this worker and its children")
    ckpt.close()
    (HERE / "result").write_text(json.dumps(state["sum"].tolist()))


# The dashboard process asks the clouds' metadata addresses, even if it is turned off.
assert [name for _, name in socket.if_nameindex()] == ["lo"]
assert hasattr(ray._private.node.Node, "start_api_server")
ray._private.node.Node.start_api_server = lambda *args, **kwargs: None
ray.init(
    address="local", num_cpus=1, num_gpus=0, include_dashboard=False, object_store_memory=80 << 20,
    _temp_dir="/dev/shm/ray",
)  # fmt: skip
failures = ray.train.FailureConfig(max_failures=1)
config = ray.train.RunConfig(storage_path=str(HERE / "results"), failure_config=failures)
DataParallelTrainer(loop, run_config=config).fit()
