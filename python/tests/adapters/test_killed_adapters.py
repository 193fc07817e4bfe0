"""A job is killed and resumes through each adapter, and ends as an undisturbed job does.

test_transformers.py and test_accelerate.py have this test for their adapters.
"""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest
from processes import ended, start

#: A job defines `train(run, seed, stop)`, which returns its first step and its final weights.
MAIN = """
    def kill():
        barrier()
        os.kill(os.getpid(), signal.SIGKILL)

    run, is_first = sys.argv[1], sys.argv[2] == "first"
    result = train(run + "-undisturbed", 0, None) if is_first else train(run, 1, None)
    print("RESULT", json.dumps(result), flush=True)
    if is_first:
        train(run, 0, 4)
"""

TORCH = """
    import json, os, signal, sys
    import torch
    from torch.distributed import barrier
    import tierkeep

    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    torch.distributed.init_process_group("gloo")

    def build(seed):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Tanh(), torch.nn.Linear(5, 2))

    def loss(net, step):
        numbers = torch.Generator().manual_seed(2 * step + torch.distributed.get_rank())
        return net(torch.randn(3, 4, generator=numbers)).square().mean()

    def weights(net):
        return [getattr(p, "full_tensor", p.detach)().tolist() for p in net.parameters()]
"""

FSDP2 = """
    import torch.distributed.checkpoint as dcp
    from torch.distributed.fsdp import fully_shard
    import tierkeep.torch

    def sharded(seed):
        net = build(seed)
        shape = (torch.distributed.get_world_size(),)
        fully_shard(net, mesh=torch.distributed.init_device_mesh("cpu", shape))
        return net, torch.optim.AdamW(net.parameters(), lr=0.1)

    def update(net, optimizer, step):
        loss(net, step).backward()
        optimizer.step()
        optimizer.zero_grad()
"""

TRAINING_STATE = """
    def train(run, seed, stop):
        net, optimizer = sharded(seed)
        state = tierkeep.torch.training_state(net, optimizer)
        with tierkeep.Checkpointer(run) as ckpt:
            begin = found.step if (found := ckpt.restore(state)) else 0
            for step in range(begin + 1, 7):
                update(net, optimizer, step)
                ckpt.save(step, state).wait("ram", 60)
                if step == stop:
                    kill()
        return begin, weights(net)
"""

DCP = """
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def train(run, seed, stop):
        net, optimizer = sharded(seed)
        def state():
            names = ("model_state_dict", "optim_state_dict")
            return dict(zip(names, get_state_dict(net, optimizer)))
        if begin := tierkeep.latest_step(run) or 0:
            dcp.load(saved := state(), checkpoint_id=f"tierkeep://{run}/step-{begin}")
            set_state_dict(net, optimizer, **saved)
        for step in range(begin + 1, 7):
            update(net, optimizer, step)
            dcp.async_save(state(), checkpoint_id=f"tierkeep://{run}/step-{step}").result()
            if step == stop:
                kill()
        return begin, weights(net)
"""

LIGHTNING = """
    import lightning.pytorch as pl
    import tierkeep.lightning

    class Module(pl.LightningModule):
        def training_step(self, batch, index):
            self.steps.append(self.global_step)
            if self.global_step == self.stop:
                kill()
            return loss(self.net, self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.1)

    def fit(seed, stop, ckpt_path=None, **options):
        module = Module()
        module.net, module.stop, module.steps = build(seed), stop, []
        trainer = pl.Trainer(
            accelerator="cpu", devices=torch.distributed.get_world_size(),
            strategy="ddp", max_steps=6, logger=False,
            enable_progress_bar=False, enable_model_summary=False, **options)
        trainer.fit(module, torch.utils.data.DataLoader(range(6)), ckpt_path=ckpt_path)
        return module.steps[0], weights(module)
"""

CALLBACK = """
    def train(run, seed, stop):
        callback = tierkeep.lightning.CheckpointCallback(run, every=1)
        return fit(seed, stop, callbacks=[callback], enable_checkpointing=False)
"""

CHECKPOINT_IO = """
    def train(run, seed, stop):
        files = pl.callbacks.ModelCheckpoint(run, every_n_train_steps=2, save_last=True)
        plugin = tierkeep.lightning.CheckpointIO()
        return fit(seed, stop, "last", callbacks=[files], plugins=[plugin])
"""

DEEPSPEED = """
    import deepspeed
    import tierkeep.deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
    deepspeed.init_distributed("gloo")
    ZERO = {"stage": 2, "reduce_bucket_size": 10_000}  # The default takes 2 GB.

    def train(run, seed, stop):
        net = build(seed)
        engine, *_ = deepspeed.initialize(
            model=net, optimizer=torch.optim.AdamW(net.parameters(), lr=0.1),
            config={"train_micro_batch_size_per_gpu": 3, "zero_optimization": ZERO})
        tierkeep.deepspeed.attach(engine, run)
        tierkeep.deepspeed.resume(engine, run)
        begin = engine.global_steps
        for step in range(begin + 1, 7):
            engine.backward(loss(engine, step))
            engine.step()
            engine.save_checkpoint(run)
            if step == stop:
                kill()
        return begin, weights(net)
"""

ORBAX = """
    import json, os, signal, sys
    os.environ["XLA_FLAGS"] = ""
    import jax
    rank, world = int(os.environ.pop("RANK")), int(os.environ.pop("WORLD_SIZE"))
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.distributed.initialize(
        f"127.0.0.1:{os.environ['MASTER_PORT']}", world, rank, cluster_detection_method="deactivate"
    )
    import numpy as np
    import orbax.checkpoint as ocp
    from jax.experimental.multihost_utils import sync_global_devices
    from jax.sharding import Mesh, NamedSharding, PartitionSpec
    from tierkeep.orbax import Restore, Save

    def barrier():
        sync_global_devices("kill")

    def train(run, seed, stop):
        rows = NamedSharding(Mesh(jax.devices(), ("rows",)), PartitionSpec("rows"))
        values = np.random.default_rng(seed).random((4, 3), np.float32)
        state = {"w": jax.make_array_from_callback(values.shape, rows, values.__getitem__)}
        with ocp.CheckpointManager(run) as manager:
            if begin := manager.latest_step() or 0:
                state = manager.restore(begin, args=Restore(state))
            for step in range(begin + 1, 7):
                state = {"w": jax.numpy.sin(state["w"])}
                manager.save(step, args=Save(state))
                if step == stop:
                    manager.wait_until_finished()
                    kill()
        return begin, state["w"].addressable_data(0).tolist()
"""

JOBS = {
    "training_state": (TORCH, FSDP2, TRAINING_STATE),
    "dcp": (TORCH, FSDP2, DCP),
    "lightning callback": (TORCH, LIGHTNING, CALLBACK),
    "lightning io": (TORCH, LIGHTNING, CHECKPOINT_IO),
    "deepspeed": (TORCH, DEEPSPEED),
    "orbax": (ORBAX,),
}


def results(adapter: str, world: int, run: Path, turn: str, code: int) -> list[Any]:
    ranks = [ended(rank) for rank in start(world, "".join([*JOBS[adapter], MAIN]), run, turn)]
    assert [rank[0] for rank in ranks] == [code] * world, "\n".join(rank[2] for rank in ranks)
    return [json.loads(out.partition("RESULT")[2].splitlines()[0]) for _, out, _ in ranks]


def assert_resumes(adapter: str, world: int, run: Path) -> None:
    undisturbed = results(adapter, world, run, "first", -signal.SIGKILL)
    resumed = results(adapter, world, run, "second", 0)
    assert resumed == [[4, weights] for _, weights in undisturbed]


# test_examples.py kills a single rank of the other two.
@pytest.mark.parametrize("adapter", ["dcp", "lightning io", "deepspeed", "orbax"])
def test_killed_rank_resumes_bit_for_bit(run: Path, adapter: str) -> None:
    assert_resumes(adapter, 1, run)


@pytest.mark.long
@pytest.mark.parametrize("adapter", JOBS)
def test_two_killed_ranks_resume_bit_for_bit(run: Path, adapter: str) -> None:
    assert_resumes(adapter, 2, run)
