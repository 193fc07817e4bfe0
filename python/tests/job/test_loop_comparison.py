"""Generated jobs with `ckpt.loop` equal the same loop without tierkeep (`comparison.loop`)."""

import random

import pytest
import torch
from comparison.loop.sources import plain_steps, seed_all, source_of, steps_of
from comparison.loop.verdict import check, plan_of

import tierkeep

TOTAL = 12
DATA_SEEDS = [*range(30), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(30, 300))]


def trained(steps, until):
    for step, epoch, batches in steps:
        if step > until:
            return
        yield step, epoch, torch.cat(batches).tolist(), torch.rand(()).item(), random.random()


@pytest.mark.sample(5)
@pytest.mark.parametrize("seed", DATA_SEEDS)
def test_each_start_gets_the_batches_and_numbers_of_the_plain_loop(seed, run, caplog):
    choose = random.Random(seed)
    accumulate = choose.choice((None, None, 2))
    rng = choose.choice((None, tierkeep.Rng()))
    seed_all(seed)
    expected = list(trained(plain_steps(source_of(seed), TOTAL, accumulate), TOTAL))
    found = []
    for until in [*sorted(choose.sample(range(1, TOTAL), 4)), TOTAL]:
        caplog.clear()
        seed_all(seed)
        source = source_of(seed)
        with tierkeep.Checkpointer(run, every=until) as ckpt:
            state = {"data": source.state, "rng": rng}
            loop = ckpt.loop(state, TOTAL, data=source.data, accumulate=accumulate)
            found += trained(steps_of(loop, accumulate), until)
        assert source.is_like_queue or not [one for one in caplog.records if one.levelno > 20]
    assert found == expected


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 3, 32])
def test_interrupted_job_equals_the_undisturbed_one(seed):
    check(plan_of(seed))
