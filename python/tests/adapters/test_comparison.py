"""Generated jobs end as they do without tierkeep and without interruptions (`comparison`)."""

import logging

import pytest
from comparison.plan import plan_of
from comparison.verdict import compare
from seeds import SEED

pytestmark = pytest.mark.slow

#: Each trainer, and each way to use tierkeep.
QUICK = [2, 3, 7]
#: A pause in Lightning, a Trainer that backs its checkpoints up, and a loop with `set_epoch`.
QUICK += [327, 310, 389]
LONG = [pytest.param(1000 * SEED + n, marks=pytest.mark.long) for n in range(300)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [*QUICK, *LONG])
def test_interrupted_job_ends_as_an_undisturbed_one(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "comparison")
    assert not compare(plan_of(seed)).failures, f"to repeat it: make compare SEEDS={seed}"
