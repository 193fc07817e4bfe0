"""Generated jobs with the real managers resume from what has survived (`comparison.managers`)."""

import logging

import pytest
from comparison.managers.plan import plan_of
from comparison.managers.starts import new_cluster
from comparison.managers.verdict import check

pytestmark = pytest.mark.system

#: On three nodes: Orbax v0 gets SIGTERM, and v1 loses a node.
QUICK = [1, 29]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", QUICK)
def test_interrupted_job_resumes_and_ends_with_a_native_step(seed, caplog):
    caplog.set_level(logging.DEBUG, "comparison")
    with new_cluster() as cluster:
        check(plan_of(seed), cluster)
