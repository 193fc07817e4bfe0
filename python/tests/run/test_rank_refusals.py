"""One rank's state does not fit the checkpoint, and the other rank gets the cause."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from polling import until

import tierkeep

pytestmark = pytest.mark.slow

CAUSE = r"(?s)rank \d could not restore \(MismatchError\).*experts"


def state(size=4):
    return {"experts": np.zeros(size)}


@pytest.fixture(params=["no agent", "agent"])
def launch(run, request):
    """Opens both ranks of a run that has step 1."""
    if request.param == "agent":
        request.getfixturevalue("agent")

    def launch(*, has_id=True, **options):
        options["attempt_id"] = uuid.uuid4().hex if has_id else None
        return [tierkeep.Checkpointer(run, rank=n, world_size=2, **options) for n in range(2)]

    resume_and_save(launch(), 1)
    return launch


def resume_and_save(ranks, step):
    with ranks[0], ranks[1]:
        for ckpt in ranks:
            ckpt.restore(state())
        for save in [ckpt.save(step, state()) for ckpt in ranks]:
            save.wait("disk", 60)


def refuse(ckpt):
    with pytest.raises(tierkeep.MismatchError), ckpt:
        ckpt.restore(state(5))


def test_rank_that_comes_after_the_refusal_raises_it_and_the_next_launch_does_not(launch):
    leader, late = launch()
    refuse(leader)
    with pytest.raises(tierkeep.InvalidError, match=CAUSE), late:
        late.restore(state())
    resume_and_save(launch(), 2)


def test_rank_that_has_restored_gets_the_refusal_from_its_save(launch):
    leader, other = launch()
    with pytest.raises(tierkeep.TierkeepError, match=CAUSE), leader:
        leader.restore(state())
        save = leader.save(2, state())
        refuse(other)
        save.wait("disk", 60)


def test_leader_without_a_common_id_stays_for_a_late_rank(launch, run):
    leader, late = launch(has_id=False)
    with ThreadPoolExecutor() as pool:
        refused = pool.submit(refuse, leader)
        until(lambda: list(run.glob("_decisions/*/refusa?")))
        with pytest.raises(tierkeep.InvalidError, match=CAUSE), late:
            late.restore(state())
        refused.result()


def test_refusal_that_may_be_of_an_earlier_launch_only_explains_a_timeout(launch):
    refuse(launch()[0])
    late = launch(has_id=False, timeouts_s={"attempt_wait_s": 0.1})[1]
    with pytest.raises(tierkeep.DeadlineError, match=CAUSE), late:
        late.restore(state())


def test_program_may_catch_the_error_and_restore_again(launch):
    leader, other = launch()
    with pytest.raises(tierkeep.MismatchError):
        leader.restore(state(5))
    assert other.restore(state()).step == 1
    resume_and_save([leader, other], 2)
