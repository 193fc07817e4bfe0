"""As `nodes_rank.py`, for a job that uses DCP as torchtitan does or, with ORBAX, a manager."""

import json
import os
import sys

import fsspec
import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import tierkeep.torch
from tierkeep._cluster.nodes import reading
from tierkeep._job import storage

rank = int(os.environ["RANK"])
answers = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # Gloo prints its connections.
reading._WAIT_SECONDS = float(os.environ.get("WAIT_SECONDS", 3600))


def newest(run):
    files, path = fsspec.core.url_to_fs(f"tierkeep://{run}")
    names = files.ls(path, detail=False) if files.isdir(path) else []
    complete = [name for name in names if files.isfile(f"{name}/.metadata")]
    return max((int(name.rpartition("-")[2]) for name in complete), default=0)


class Dcp:
    def restore(self, run, step=None):
        self.run = run
        step = step or newest(run)
        if step:
            state = {f"w{other}": torch.zeros(9) for other in range(dist.get_world_size())}
            dcp.load(state, checkpoint_id=f"tierkeep://{run}/step-{step}")
            assert all(w.eq(100 * step + int(name[1:])).all() for name, w in state.items())
        return step

    def save(self, step, level):
        state = {f"w{rank}": torch.full((9,), 100.0 * step + rank)}
        dcp.save(state, checkpoint_id=f"tierkeep://{self.run}/step-{step}")
        storage.opened(self.run).ckpt.wait_all(level, 60)


class Orbax:
    def array(self, step):
        mesh = jax.sharding.Mesh(np.array(jax.devices()), ("x",))
        sharding = jax.NamedSharding(mesh, jax.sharding.PartitionSpec("x"))
        values = np.arange(24, dtype=np.float32) + 100 * step
        return jax.make_array_from_callback(values.shape, sharding, values.__getitem__)

    def restore(self, directory, arrays=None, **options):
        handler = tierkeep.orbax.Handler(arrays, **options)
        kept = ocp.CheckpointManagerOptions(max_to_keep=1)
        self.manager = ocp.CheckpointManager(directory, item_handlers=handler, options=kept)
        step = self.manager.latest_step() or 0
        if step:
            state = self.manager.restore(step, args=tierkeep.orbax.Restore({"w": self.array(0)}))
            assert (state["w"].addressable_data(0) == self.array(step).addressable_data(0)).all()
        return step

    def save(self, step, level):
        assert self.manager.save(step, args=tierkeep.orbax.Save({"w": self.array(step)}))
        self.manager.wait_until_finished()


if "ORBAX" in os.environ:
    os.environ["JAX_PLATFORMS"] = "cpu"
    import jax
    import orbax.checkpoint as ocp

    import tierkeep.orbax

    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    address = "{MASTER_ADDR}:{MASTER_PORT}".format(**os.environ)
    size = int(os.environ["WORLD_SIZE"])
    jax.distributed.initialize(address, size, rank, cluster_detection_method="deactivate")
    framework = Orbax()
else:
    dist.init_process_group("gloo")
    framework = Dcp()
restore = framework.restore
save = framework.save
for line in sys.stdin:
    print(json.dumps({"value": eval(line)}), file=answers, flush=True)
