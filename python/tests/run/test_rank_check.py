"""With `ranks=`, values that only a rank that does not save has are named."""

from __future__ import annotations

import json
import logging
import random
import shutil
import uuid

import numpy as np
import pytest
import torch
from processes import ended, start

import tierkeep


class Stream:
    def __init__(self, file=None):
        self.file = file

    def state_dict(self):
        return {"file": self.file}

    def load_state_dict(self, saved):
        self.file = saved["file"]


@pytest.fixture
def job(run, caplog):
    """Runs two steps on ranks without a process group. Returns the warnings about ranks."""

    def job(states, train=lambda rank, state: None, ranks=(0,), every=1, **options):
        caplog.clear()
        common = {"world_size": len(states), "ranks": ranks, "attempt_id": uuid.uuid4().hex}
        ckpts = [
            tierkeep.Checkpointer(run, rank=r, every=every, **common) for r in range(len(states))
        ]
        found = [ckpt.restore(states[ckpt.rank], **options) for ckpt in ckpts][-1]
        for step in (1, 2):
            for ckpt in ckpts:
                train(ckpt.rank, states[ckpt.rank])
                ckpt.step(step + (found.step if found else 0), states[ckpt.rank])
        for ckpt in ckpts:
            ckpt.close()
        return [message for message in caplog.messages if "Leave out ranks=" in message]

    return job


def test_unsaved_per_rank_data_stream_is_reported_before_the_first_save(job):
    [warning] = job([{"data": Stream(rank)} for rank in range(2)], every=100)
    assert "rank 1 does not save, but at step 1 it differs from rank 0 in data/file" in warning


@pytest.mark.parametrize("make", [np.random.default_rng, random.Random, np.random.RandomState])
def test_unsaved_per_rank_generator_is_reported(job, make):
    [warning] = job([{"noise": make(rank)} for rank in range(2)])
    assert "it differs from rank 0 in noise" in warning


def test_resume_reports_a_data_stream_that_differs_by_rank_at_startup(job, run):
    job([{"data": Stream(rank)} for rank in range(2)])
    shutil.rmtree(run / "_ranks")  # As on a new node.
    [warning] = job([{"data": Stream(rank)} for rank in range(2)])
    assert "rank 1 resumes with rank 0's values of data/file" in warning


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "count"), [({}, 1), ({"ranks": None}, 1), ({"exclude": ["data"]}, 0)]
)
def test_resume_reports_a_data_stream_that_diverged_during_training(job, options, count):
    job([{"data": Stream()}, {"data": Stream()}], lambda rank, s: setattr(s["data"], "file", rank))
    warnings = job([{"data": Stream()}, {"data": Stream()}], **options)
    assert ["rank 1 resumes with" in warning for warning in warnings] == [True] * count


def test_non_saving_rank_warns_if_its_state_differs_from_the_one_it_would_restore(job):
    [warning] = job([{"w": np.full(9999, value)} for value in (1, 1, 2, 2, 1)], ranks=[0, 2])
    assert "rank 4 does not save, but at step 1 it differs from rank 2 in w" in warning


def test_extra_module_state_is_compared_across_ranks(job):
    class Counting(torch.nn.Module):
        count = 0

        def get_extra_state(self):
            return self.count

    states = [{"model": Counting()} for _ in range(2)]
    [warning] = job(states, lambda rank, state: setattr(state["model"], "count", rank))
    assert "model/_extra_state" in warning


def test_rank_that_never_steps_does_not_block_the_others(run, caplog):
    caplog.set_level(logging.INFO, "tierkeep")
    common = {"world_size": 2, "ranks": [0], "attempt_id": "a" * 32, "every": 10}
    with tierkeep.Checkpointer(run, rank=0, **common) as first:
        first.restore({})
        with tierkeep.Checkpointer(run, rank=1, **common) as second:
            second.restore({})
            second.step(1, {"row": 1})
    assert "the checksums of rank 0 did not arrive" in caplog.text


DDP = """
    import json, logging, sys
    import torch
    import torch.distributed as dist
    from torchdata.stateful_dataloader import StatefulDataLoader
    import tierkeep.torch

    dist.init_process_group("gloo")
    rank, warnings = dist.get_rank(), []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("tierkeep").addHandler(handler)

    def train(kind):
        warnings.clear()
        torch.manual_seed(rank)
        model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
        ddp = torch.nn.parallel.DistributedDataParallel(model)
        optimizer, rows = torch.optim.AdamW(model.parameters()), torch.randn(64, 4)
        sampler = torch.utils.data.DistributedSampler(rows)
        loader = StatefulDataLoader(rows, 4, sampler=sampler, num_workers=int(kind == "plain"))
        state = tierkeep.torch.training_state(ddp, optimizer, loader=loader, loss=0.0)
        if kind == "weights":
            state["head"] = torch.nn.Linear(4, 4)
        with tierkeep.Checkpointer(f"{sys.argv[1]}/{kind}", ranks=[0]) as ckpt:
            first = found.step + 1 if (found := ckpt.restore(state)) else 1
            for step, batch in zip(range(first, first + 2), loader):
                (loss := ddp(batch).abs().mean()).backward()
                optimizer.step()
                optimizer.zero_grad()
                if kind == "moments":  # Each rank keeps the moments of every second parameter.
                    for index, param in enumerate(model.parameters()):
                        dist.broadcast(param.data, 1 - index % 2)
                        if index % 2 == rank:
                            del optimizer.state[param]
                state["loss"] = loss.item()
                ckpt.step(step, state)
        dist.barrier()
        return list(warnings)

    print(json.dumps([train(kind) for kind in ("plain", "plain", "moments", "weights")]))
"""


DRAWS = """
    import json, logging, random, sys
    import numpy, torch
    import torch.distributed as dist
    import tierkeep

    dist.init_process_group("gloo")
    rank, warnings = dist.get_rank(), []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("tierkeep").addHandler(handler)
    draws = {"torch": lambda: torch.rand(1), "numpy": numpy.random.rand, "python": random.random}

    def train(name, seed, counts):
        warnings.clear()
        torch.manual_seed(seed), numpy.random.seed(seed), random.seed(seed)
        state = {"rng": tierkeep.Rng()}
        with tierkeep.Checkpointer(f"{sys.argv[1]}/{name}", ranks=[0]) as ckpt:
            first = found.step + 1 if (found := ckpt.restore(state)) else 1
            dist.barrier()  # As the first all-reduce of a real job does.
            for step in (first, first + 1):
                for generator, draw in draws.items():
                    for _ in range(counts.get(generator, 1)):
                        draw()
                ckpt.step(step, state)
        dist.barrier()
        return list(warnings)

    cases = {name: (0, {name: 1 + rank}) for name in draws}
    cases["equal"] = (0, {})
    cases["own seed"] = (rank, {})
    cases["only rank 0 draws"] = (0, dict.fromkeys(draws, 1 - rank))
    print(json.dumps({name: train(name, *how) + train(name, *how) for name, how in cases.items()}))
"""


@pytest.mark.slow
def test_global_generator_is_reported_if_a_resume_would_move_it_to_the_position_of_rank_0(run):
    results = [ended(rank) for rank in start(2, DRAWS, run)]
    assert [code for code, *_ in results] == [0, 0], results
    warnings = json.loads(results[1][1])
    for name in ("torch", "numpy", "python"):
        at_save, at_resume = warnings.pop(name)
        assert f"at step 2 it differs from rank 0 in rng/{name}." in at_save
        assert f"rank 1 resumes with rank 0's values of rng/{name}," in at_resume
    assert warnings == {"equal": [], "own seed": [], "only rank 0 draws": []}


@pytest.mark.slow
def test_unsaved_state_that_differs_by_rank_warns_but_identical_ddp_state_does_not(run):
    results = [ended(rank) for rank in start(2, DDP, run)]
    assert [code for code, *_ in results] == [0, 0], results
    plain, resumed, [moments], [weights] = json.loads(results[1][1])
    assert plain == resumed == []
    assert "from rank 0 in optim/state/0.weight/" in moments
    assert "from rank 0 in head/weight (and 1 more)." in weights
    assert not (run / "plain" / "_ranks").exists()  # The store needs no shared folder.
