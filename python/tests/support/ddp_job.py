"""Generated DDP jobs whose ranks differ in some tensors. Each rank of a test imports this."""

from __future__ import annotations

import contextlib
import copy
import random
from pathlib import Path

import torch
import torch.distributed as dist
from same import fingerprint
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as local_sgd
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import tierkeep.torch

TRAITS = (
    "buffers", "rates", "no_sync", "local_sgd", "experts", "frozen", "trainable_only", "subgroup",
    "zero", "one_bit", "ema", "aliases", "tuple", "nested", "transposed", "bfloat16", "plain",
)  # fmt: skip
STEPS = 4


class Job:
    def __init__(self, traits=(), width=48):
        self.traits = traits
        self.rank = rank = dist.get_rank()
        torch.manual_seed(0)
        self.net = net = nn.Sequential(*(nn.Linear(width, width) for _ in range(4)), nn.Dropout())
        net[3].weight = net[2].weight
        if "buffers" in traits:
            net.extend([nn.Linear(width, 1024), nn.BatchNorm1d(1024)])
        if "transposed" in traits:
            net[1].weight.data = net[1].weight.data.t()
        if "bfloat16" in traits:
            net.bfloat16()
        if "frozen" in traits or "trainable_only" in traits:
            net[0].requires_grad_(False)
        if "experts" in traits:
            DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["1.weight"])
        group = dist.new_subgroups(2)[0] if "subgroup" in traits else None
        # The search for unused parameters keeps the order in which gradients are added.
        self.model = DistributedDataParallel(net, process_group=group, find_unused_parameters=True)
        if "local_sgd" in traits:
            self.hook = local_sgd.PostLocalSGDState(group, dist.new_subgroups(2)[0], 2)
            self.model.register_comm_hook(self.hook, local_sgd.post_localSGD_hook)
        rate = 0.01 * (1 + rank * ("rates" in traits))
        self.optimizer = saved = torch.optim.Adam(net.parameters(), lr=rate)
        if "zero" in traits:
            self.optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.Adam, lr=rate)
            saved = self.optimizer.optim
        more = {}
        if "ema" in traits:
            more["ema"] = copy.deepcopy(net)
        if "aliases" in traits:
            more |= {"head": net[2], "weight": net[1].weight}
        if "tuple" in traits:
            more["pair"] = (net[2], net[1].weight)
        if "plain" in traits:
            state = {"model": self.model, "optim": saved, "rng": tierkeep.Rng(), **more}
        else:
            state = tierkeep.torch.training_state(
                self.model, saved, trainable_only="trainable_only" in traits, **more
            )
        self.state = {"train": [state]} if "nested" in traits else {**state}
        torch.manual_seed(rank + 1)

    def train(self, step):
        weight = self.net[2].weight
        if "local_sgd" in self.traits:
            self.hook.iter = step - 1
        is_local = "no_sync" in self.traits and step == 2
        self.model.require_forward_param_sync = True  # `no_sync` leaves this unsaved flag behind.
        self.optimizer.zero_grad()
        with self.model.no_sync() if is_local else contextlib.nullcontext():
            self.model(torch.randn(4, len(weight)).to(weight)).sin().sum().backward()
        self.optimizer.step()
        if "one_bit" in self.traits and (step, self.rank) == (3, 1):
            weight.data.view(torch.uint8)[7, 8] ^= 1


def compare_with_undisturbed(run: Path, seed: int) -> None:
    """Consecutive seeds cover all traits."""
    draw = random.Random(seed)
    traits = {TRAITS[seed % len(TRAITS)], *draw.sample(TRAITS, draw.randrange(3))}
    job = Job(traits)
    expected = {}
    for step in range(1, STEPS + 1):
        job.train(step)
        expected[step] = fingerprint(job.state)
    start = 0
    # Without the comparison, ranks save as in earlier releases.
    first = draw.choice([{}, {"replicated": False}, {"capture": "overlap"}])
    for end, options in ((1, first), (3, {}), (STEPS, {})):
        job = Job(traits)
        with tierkeep.Checkpointer(run, **options) as ckpt:
            found = ckpt.restore(job.state)
            assert (found.step if found else 0) == start, (seed, traits)
            assert not found or fingerprint(job.state) == expected[start], (seed, traits)
            for step in range(start + 1, end + 1):
                job.train(step)
                ckpt.save(step, job.state).wait("ram")
        assert fingerprint(job.state) == expected[end], (seed, traits)
        start = end


def copies(run: Path, step: int, name: str = "model/1.weight") -> int:
    """How many shards on disk have the bytes of a tensor."""
    files = run.glob(f"*0{step}/*/*.safetensors")
    return sum(f'"{name}'.encode() in file.read_bytes() for file in files)
