"""One rank of one start. It prints a line of JSON for each thing that the verdict compares."""

import contextlib
import copy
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
from torch.optim.adamw import adamw
from torch.utils.data import DataLoader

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
        self.scaler = torch.amp.GradScaler("cpu", 2.0**127, enabled=plan.optimizer == "scaled")
        if plan.optimizer == "captured":  # The warm-up creates what the graph writes to.
            self.model(torch.ones(2, 1)).sum().backward()
            self.optimizer.step()
            self.model.zero_grad(set_to_none=False)

    def state(self, data, is_plain):
        # `training_state` takes only an optimizer whose parameters are those of the model.
        others = {"scheduler": self.scheduler, "scaler": self.scaler, "data": data}
        if self.plan.training_state and not is_plain and not self.masters:
            from tierkeep.torch import training_state

            return training_state(self.model, self.optimizer, **others)
        return {"model": self.model, "optim": self.optimizer, **others}

    def begin(self):
        """What the script does between `ckpt.loop` and its `for`."""
        self.model.zero_grad(self.plan.to_none and self.plan.optimizer != "captured")

    def train(self, state, batches, step):
        plan = self.plan
        is_captured, updates = plan.optimizer == "captured", step % plan.period == 0
        if plan.clears_first and (step - 1) % plan.period == 0:
            self.clear()
        if plan.trainer == "FSDP2":
            self.model.set_requires_gradient_sync(updates or not plan.no_sync)
        is_local = plan.trainer == "DDP" and plan.no_sync and not updates
        for batch in batches:
            x = torch.cat([batch, -batch - 1]).float()[:, None]
            with self.model.no_sync() if is_local else contextlib.nullcontext():
                loss = (self.model(x) - x.sin()).square().mean()
                self.replay_backward(loss) if is_captured else self.scaler.scale(loss).backward()
        if updates:
            self.replay_update() if is_captured else self.update()
            if not plan.clears_first:
                self.clear()
            self.scheduler.step()
        if (step, plan.change) == (plan.change_step, "unfreeze"):
            self.layers[0].requires_grad_(True)
        if (step, plan.change) == (plan.change_step, "prune"):
            prune.l1_unstructured(self.layers[-1], "weight", 0.5)
        return state, loss.item()

    def clear(self):
        if self.plan.optimizer != "captured":
            self.model.zero_grad(self.plan.to_none)
            return
        for param in self.params:
            param.grad.data.zero_()

    def update(self):
        for master, param in self.masters:
            master.grad = None if param.grad is None else param.grad.double()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        for master, param in self.masters:
            param.data.copy_(master)

    def replay_backward(self, loss):
        """Like a CUDA graph, this and the next method call no hook, and count no write."""
        for param, part in zip(self.params, torch.autograd.grad(loss, self.params), strict=True):
            param.grad.data.add_(part)

    def replay_update(self):
        state, rate = self.optimizer.state, self.optimizer.param_groups[0]["lr"]
        first, second, steps = (
            [state[one][name] for one in self.params] for name in ("exp_avg", "exp_avg_sq", "step")
        )
        params, gradients = [p.data for p in self.params], [p.grad.data for p in self.params]
        settings = {"beta1": 0.9, "beta2": 0.999, "weight_decay": 0.01, "eps": 1e-8, "lr": rate}
        adamw(
            params, gradients, first, second, [], steps, amsgrad=False, maximize=False, **settings
        )

    def weights(self, state):
        tensors = self.model.state_dict()
        # Each launch of DDP begins by sending rank 0's statistics, which `no_sync` would put off.
        if self.plan.trainer == "DDP" and self.plan.no_sync and dist.get_rank():
            tensors = dict(self.model.named_parameters())
        tensors = [tensor for _, tensor in sorted(tensors.items())]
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

    def begin(self):
        pass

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
        # Python blocks signals while it starts the shell, so another thread would get it late.
        command = f"read line; kill -{signal.Signals[how]:d} -{os.getpid()}"
        subprocess.run(["sh", "-c", command], input=b"\n", start_new_session=True)
    return how == "break"


def train(job, plan, rank, loop, steps):
    held_out = DataLoader(range(6), 2, shuffle=True)
    job.begin()
    for step, epoch, batches in steps:
        if interrupts(plan.interruption, rank, step, "before"):
            return
        loop.state, loss = job.train(loop.state, batches, step)
        if plan.second_loader and step % 2 == 0:
            batches = [
                *batches,
                *(held_out if plan.second_loader == "kept" else copy.copy(held_out)),
            ]
        record("step", step, epoch, loss, [batch.tolist() for batch in batches])
        if interrupts(plan.interruption, rank, step, "after"):
            return
        if plan.evaluates and step % 3 == 0 and not plan.is_plain:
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
