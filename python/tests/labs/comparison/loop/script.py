"""One rank of one start. It prints a line of JSON for each thing that the verdict compares."""

import json
import logging
import os
import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import Any, NamedTuple

import old_torch  # noqa: F401
import torch
import torch._dynamo  # So that the fork server has it.
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import prune

from comparison.loop.endless import generator_of
from comparison.loop.sources import Source, plain_steps, seed_all, source_of, steps_of


def record(*row):
    os.write(1, f"{json.dumps(row)}\n".encode())


class Outer(torch.optim.Optimizer):
    """Its moments are those of an inner optimizer, which its `state_dict` leaves out."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})
        self.inner = torch.optim.AdamW(self.param_groups, lr)

    def step(self):
        self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        self.inner.step()


class TorchJob:
    def __init__(self, plan, world):
        nn = torch.nn
        self.plan = plan
        layers = [nn.Linear(1, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2)]
        self.model, self.layers = nn.Sequential(*layers), layers
        layers[0].requires_grad_(plan.change != "unfreeze")
        if plan.trainer == "DDP":
            self.model = nn.parallel.DistributedDataParallel(self.model)
        if plan.trainer == "FSDP2":
            fully_shard(self.model, mesh=init_device_mesh("cpu", (world,)))
        trained = self.params = list(self.model.parameters())
        self.masters = []
        if plan.optimizer == "masters":
            trained = [one.detach().double() for one in trained]
            self.masters = list(zip(trained, self.params, strict=True))
        create = Outer if plan.optimizer == "inner" else torch.optim.AdamW
        self.optimizer = create(trained, lr=0.05)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.9)

    def state(self, data, is_plain):
        # `training_state` takes only an optimizer whose parameters are those of the model.
        if self.plan.training_state and not is_plain and not self.masters:
            from tierkeep.torch import training_state

            return training_state(self.model, self.optimizer, scheduler=self.scheduler, data=data)
        return {"model": self.model, "optim": self.optimizer, "sched": self.scheduler, "data": data}

    def train(self, state, batches, step):
        plan = self.plan
        if plan.clears_first and (step - 1) % plan.period == 0:
            self.model.zero_grad()
        if plan.trainer == "FSDP2":
            self.model.set_requires_gradient_sync(step % plan.period == 0)
        for batch in batches:
            x = torch.cat([batch, -batch - 1]).float()[:, None]
            loss = (self.model(x) - x.sin()).square().mean()
            loss.backward()
        if step % plan.period == 0:
            self.update()
        if (step, plan.change) == (plan.change_step, "unfreeze"):
            self.layers[0].requires_grad_(True)
        if (step, plan.change) == (plan.change_step, "prune"):
            prune.l1_unstructured(self.layers[-1], "weight", 0.5)
        return state, loss.item()

    def update(self):
        for master, param in self.masters:
            master.grad = None if param.grad is None else param.grad.double()
        self.optimizer.step()
        for master, param in self.masters:
            param.data.copy_(master)
        if not self.plan.clears_first:
            self.model.zero_grad()
        self.scheduler.step()

    def weights(self, state):
        tensors = [tensor for _, tensor in sorted(self.model.state_dict().items())]
        return [getattr(one, "to_local", one.detach)().tolist() for one in tensors]


class TrainState(NamedTuple):
    weights: Any
    key: Any
    data: Any


class JaxJob:
    def __init__(self, plan, world):
        import jax

        def update(weights, key, x):
            key = key * 1664525 + 1013904223
            loss, gradient = jax.value_and_grad(lambda w: ((w * x - key % 3) ** 2).sum())(weights)
            return weights - 0.001 * gradient, key, loss

        self.update = jax.jit(update, donate_argnums=(0,) if plan.training_state else ())
        self.first = jax.device_put((torch.ones(4).numpy(), jax.numpy.uint32(plan.seed)))

    def state(self, data, is_plain):
        return TrainState(*self.first, data)

    def train(self, state, batches, step):
        weights, key, loss = self.update(*state[:2], torch.cat(batches).mean().item())
        return TrainState(weights, key, state.data), float(loss)

    def weights(self, state):
        return state.weights.tolist()


def interrupts(interruption, rank, step, place):
    """Whether the script is to leave its loop."""
    if interruption is None or (step, place) != (interruption["step"], interruption["place"]):
        return False
    how = interruption["how"]
    if rank not in interruption["ranks"]:
        return False
    record("interrupted", step)
    if how == "exception":
        raise RuntimeError("the planned interruption")
    if how != "break":  # From another process, because a loader's workers obey their trainer.
        command = f"kill -{signal.Signals[how]:d} -{os.getpid()}"
        subprocess.run(["sh", "-c", command], start_new_session=True)
    return how == "break"


def train(job, plan, rank, loop, steps):
    for step, epoch, batches in steps:
        if interrupts(plan.interruption, rank, step, "before"):
            return
        loop.state, loss = job.train(loop.state, batches, step)
        record("step", step, epoch, loss, [batch.tolist() for batch in batches])
        if interrupts(plan.interruption, rank, step, "after"):
            return
        if plan.evaluates and step % 3 == step % plan.period == 0 and not plan.is_plain:
            loop.report(loss=loss)
        if step == plan.finish and not plan.is_plain:
            loop.finish()
    record("weights", job.weights(loop.state))


def main():
    plan = SimpleNamespace(**json.loads(sys.argv[1]))
    rank = int(os.environ["RANK"])
    world = int(os.environ["WORLD_SIZE"])
    os.setpgid(0, 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if world > 1:
        dist.init_process_group("gloo", f"file://{plan.store}", rank=rank, world_size=world)
    seed_all(plan.seed)
    job = (JaxJob if plan.trainer == "JAX" else TorchJob)(plan, world)
    seed_all(plan.seed + rank)
    if plan.generator is None:
        source = source_of(plan.seed, rank, world)
    else:
        source = Source(generator_of(plan.generator))
    state = job.state(source.state, plan.is_plain)
    if plan.is_plain:
        steps = plain_steps(source, plan.finish or plan.total, plan.accumulate)
        train(job, plan, rank, SimpleNamespace(state=state), steps)
        return

    import tierkeep

    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda entry: record("warning", entry.getMessage())
    logging.getLogger("tierkeep").addHandler(handler)
    best = {"keep_best": 1, "metric": "loss", "mode": "min"} if plan.evaluates else {}
    with tierkeep.Checkpointer(plan.run, every=plan.every, **best) as ckpt:
        loop = ckpt.loop(state, plan.total, data=source.data, accumulate=plan.accumulate)
        record("start", loop.start)
        record("is_like_queue", source.is_like_queue)
        train(job, plan, rank, loop, steps_of(loop, plan.accumulate))
