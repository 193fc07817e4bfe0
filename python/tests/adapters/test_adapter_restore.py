"""The restore of the Accelerate and transformers adapters is that of `Checkpointer`."""

from __future__ import annotations

import uuid

import torch

import tierkeep
from tierkeep._job.job import Job
from tierkeep._restore._request import Request
from tierkeep.accelerate._common import RankState, named


def job(run, world, lr=0.1, exclude=None):
    """Resumes, or else saves step 1. Returns each rank's next random number and learning rate."""
    options = {"world_size": world, "attempt_id": uuid.uuid4().hex}
    ranks = [tierkeep.Checkpointer(run, rank=rank, **options) for rank in range(world)]
    results = []
    for ckpt in ranks:
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr)
        rest = {"rng": tierkeep.Rng(), "books": {"id": uuid.uuid4().hex}}
        held = RankState(ckpt, Job(ckpt), named([model], [optimizer], None), rest, ["books"])
        if held.fill(held.job.find(), Request(exclude=exclude)) is None:
            ckpt.save(1, held.saved)
        results.append((torch.rand(1).item(), optimizer.param_groups[0]["lr"]))
    for ckpt in ranks:
        ckpt.close()
    return results


def test_new_rank_gets_its_own_random_numbers(run):
    [saved] = job(run, 1)
    first, second = job(run, 2)
    assert first == saved != second


def test_all_ranks_apply_a_changed_learning_rate_and_one_reports_it(run, caplog, capsys):
    job(run, 2)
    job(run, 2)
    assert [lr for _, lr in job(run, 2, 0.5)] == [0.5, 0.5]
    assert capsys.readouterr().err.count("optimizer/param_groups/0/lr 0.1 -> 0.5") == 1
    assert [lr for _, lr in job(run, 2, 0.5, ["optimizer/param_groups/0/lr"])] == [0.5, 0.5]
    assert "put back saved settings" not in caplog.text


def test_all_ranks_apply_a_new_schedule_to_the_optimizer_that_the_first_has_saved(run, caplog):
    def start(lr, length, **how):
        options = {"world_size": 2, "attempt_id": uuid.uuid4().hex}
        ranks = [tierkeep.Checkpointer(run, rank=rank, **options) for rank in range(2)]
        rates = []
        for ckpt in ranks:
            model = torch.nn.Linear(2, 2)
            optimizer = torch.optim.SGD(model.parameters(), lr)
            scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, length)
            held = RankState(
                ckpt, Job(ckpt), named([model], [optimizer], None), {"scheduler": scheduler}
            )
            found = held.fill(held.job.find(), Request(**how))
            optimizer.step()
            scheduler.step()
            ckpt.save(found.step + 1 if found else 1, held.saved)
            rates.append(round(optimizer.param_groups[0]["lr"], 9))
        for ckpt in ranks:
            ckpt.close()
        return rates

    assert start(1.0, 1) == [0, 0]
    assert start(2.0, 8) == [1.5, 1.5]
    assert start(2.0, 8) == [1.25, 1.25]
    assert "put back" not in caplog.text
