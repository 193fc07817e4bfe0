"""A checkpoint of DeepSpeed's ZeRO on more ranks and on fewer than have saved it."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import ended, start

from tierkeep.deepspeed._layout import Group, copies, flat

pytestmark = pytest.mark.slow


def unsharded(group: Group) -> dict[str, torch.Tensor]:
    """Parameters of which each element has a value of its own."""
    values = itertools.count(1)
    return {
        name: torch.tensor([float(next(values)) for _ in range(size)])
        for name, size in group.sizes.items()
    }


def cut(groups: list[Group], stage: int, ranks: int, rank: int) -> list[torch.Tensor]:
    """What a rank has of them."""
    tensors = []
    for group in groups:
        params, one = unsharded(group), flat(group, stage, ranks, rank)
        tensor = torch.zeros(one.size)
        for name, first, count, offset in one.pieces:
            tensor[offset : offset + count] = params[name][first : first + count]
        tensors.append(tensor)
    return tensors


@pytest.mark.parametrize("stage", [2, 3])
@pytest.mark.parametrize("paddings", [(), (3, 0, 1, 0)], ids=["plain", "padded"])
def test_repartition_reads_elements_from_the_rank_that_saved_them(
    stage: int, paddings: tuple[int, ...]
) -> None:
    groups = [Group({"a": 7, "b": 1, "c": 12, "d": 5}, paddings), Group({"e": 3})]
    for before, now in itertools.product(range(1, 7), repeat=2):
        for rank in range(now):
            found = []
            for group in groups:
                wanted = flat(group, stage, now, rank)
                tensor = torch.zeros(wanted.size)
                for number in range(before):
                    held = [flat(one, stage, before, number) for one in groups]
                    theirs = cut(groups, stage, before, number)
                    for index, source, target, count in copies(wanted, held):
                        part = theirs[index][source : source + count]
                        tensor[target : target + count] = part
                found.append(tensor)
            expected = cut(groups, stage, now, rank)
            assert all(map(torch.equal, found, expected)), (before, now, rank)


# All ranks have the same rows: a mean over one, two or four of them is the same, bit for bit, and
# so is the training on any number of ranks.
JOB = """
    import itertools, json, os, sys
    os.environ |= {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": os.environ["RANK"]}
    import deepspeed
    import torch
    import torch.distributed as dist
    import tierkeep.deepspeed

    deepspeed.logger.setLevel("ERROR")
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
    deepspeed.init_distributed("gloo")

    class Odd(torch.optim.SGD):
        # Keeps something that is not one value for each element.
        def step(self, closure=None):
            for group in self.param_groups:
                for param in group["params"]:
                    self.state[param]["scales"] = torch.ones(2)
            return super().step(closure)

    def begin(stage, kind):
        torch.manual_seed(7)
        net = torch.nn.Sequential(
            torch.nn.Linear(5, 7), torch.nn.Linear(7, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3))
        net[1].weight.requires_grad_(False)
        biases = [p for n, p in net.named_parameters() if n.endswith("bias")]
        weights = [p for n, p in net.named_parameters() if n.endswith("weight")]
        groups = [{"params": biases, "weight_decay": 0.0}, {"params": weights}]
        optimizer = kind(groups, lr=0.01)
        zero = {"stage": stage}
        if stage == 3:
            zero |= {"sub_group_size": 20, "stage3_param_persistence_threshold": 4}
        zero = {"reduce_bucket_size": 10_000, **zero}  # The default takes 2 GB.
        config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": zero,
                  "zero_allow_untested_optimizer": True, "bf16": {"enabled": stage == 2}}
        engine, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)
        return engine

    AdamW = torch.optim.AdamW
    kinds = ((1, AdamW), (2, AdamW), (3, AdamW), (2, Odd))
    runs = zip(sys.argv[1::2], map(int, sys.argv[2::2]))
    for (root, steps), (stage, kind) in itertools.product(runs, kinds):
        run = f"{root}/{kind.__name__}{stage}"
        engine = begin(stage, kind)
        ours = tierkeep.deepspeed.attach(engine, run)
        before = [p.detach().clone() for p in engine.module.parameters()]
        try:
            tierkeep.deepspeed.resume(engine, run)
        except tierkeep.InvalidError as error:
            assert all(map(torch.equal, before, engine.module.parameters()))
            print(json.dumps([None, str(error)]))
            ours.cleanup()
            continue
        begun = engine.global_steps
        for step in range(begun, begun + steps):
            x = torch.randn(4, 5, generator=torch.Generator().manual_seed(step))
            loss = engine(x.to(next(engine.parameters()).dtype)).float().square().mean()
            engine.backward(loss)
            engine.step()
        params = []
        for p in engine.module.parameters():  # On gloo, 0.17 waits only for the last of a list.
            with deepspeed.zero.GatheredParameters([p]):
                params.append(p.detach().double().flatten().tolist())
        engine.save_checkpoint(run)
        print(json.dumps([begun, params]))
        ours.cleanup()
        engine.destroy()
    dist.destroy_process_group()
"""


def trained(ranks: int, *runs: tuple[Path, int]) -> list[list[Any]]:
    """Goes on with each run for so many steps. What each rank says of each of its trainings: the
    step that it went on from, and its parameters.
    """
    started = start(ranks, JOB, *itertools.chain.from_iterable(runs))
    results = [ended(rank, 300) for rank in started]
    assert all(code == 0 for code, *_ in results), results
    reports = [[json.loads(x) for x in out.splitlines() if x[:1] == "["] for _, out, _ in results]
    assert all(rank == reports[0] for rank in reports)
    return reports[0]


@pytest.mark.long
def test_run_resumes_exactly_on_any_number_of_ranks(run: Path) -> None:
    parts = (run / "parts", 2)
    *found, _ = trained(2, parts)
    assert [stage[0] for stage in found] == [0] * 3
    *found, odd = trained(4, parts)
    assert [stage[0] for stage in found] == [2] * 3
    # What cannot be cut anew is told, and nothing has changed.
    assert odd[0] is None
    assert odd[1].startswith("2 ranks saved this checkpoint, and 4 ranks cannot resume it: ")
    assert "the optimizer's 'scales' has shape (2,)" in odd[1]
    found = trained(1, parts, (run / "whole", 6))
    assert [stage[0] for stage in found[:3]] == [4] * 3
    assert [stage[1] for stage in found[:3]] == [stage[1] for stage in found[4:7]]
