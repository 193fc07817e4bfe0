"""Every way in meets every event, one after the other on the same run."""

from __future__ import annotations

import re

import pytest
from ways_in import Result, Starts

#: The exit code after a signal at which the job saves its current step and stops. After the other
#: events, it dies and loses the steps since its last save.
STOPS = {"SIGTERM": 143, "SIGUSR1": 143, "SIGINT": 130}
EVENTS = ("SIGTERM", "SIGKILL", "SIGUSR1", "exception", "SIGINT")
ENDLESS = 100_000

slow, long = pytest.mark.slow, pytest.mark.long


def case(way, how, ranks, *marks):
    return pytest.param(way, how == "run", ranks, marks=marks, id=f"{way}-{how}-{ranks}")


def lines(result: Result, pattern: str) -> int:
    return len(re.findall(rf"^tierkeep: .*{pattern}", result.log, re.M))


def assert_no_warning(result: Result) -> None:
    assert "tierkeep: warning" not in result.log, result.log


def assert_resumes(result: Result, step: int) -> None:
    assert result.steps[:1] == [step + 1], result.log
    assert lines(result, rf"resuming .*step {step}\b") == bool(step), result.log


@pytest.mark.parametrize(
    ("way", "is_launched", "ranks"),
    [
        case("own adapter", "alone", 1),
        case("own adapter", "alone", 2, long),
        case("loop", "alone", 1, long),
        case("loop", "alone", 2, slow),
        case("loop", "run", 1, slow),
        case("loop", "run", 2, long),
        case("Trainer", "alone", 1, long),
        case("Trainer", "alone", 2, long),
        case("Trainer", "run", 1, slow),
        case("Trainer", "run", 2, long),
        case("Lightning", "alone", 1, long),
        case("Lightning", "alone", 2, long),
        case("Lightning", "run", 1, slow),
        case("Lightning", "run", 2, long),
        case("Accelerate", "alone", 1, slow),
        case("Accelerate", "alone", 2, long),
        case("Accelerate", "run", 1, long),
        case("Orbax", "alone", 1, long),
        case("Orbax", "run", 1, slow),
        case("Orbax", "run", 2, long),
    ],
)
def test_job_meets_each_event(run, monkeypatch, way, is_launched, ranks):
    check_contract(run, monkeypatch, way, is_launched, ranks)


def check_contract(run, monkeypatch, way, is_launched, ranks):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "5")
    job = Starts(way, run, is_launched=is_launched, ranks=ranks)
    saved = 0
    for event in EVENTS:
        scheduled = saved // 5 * 5 + 5
        result = job.start(ENDLESS, event, at=scheduled + 2)
        assert_resumes(result, saved)
        assert result.weight is None, f"{event}: the script has used a half-trained model"
        if event in STOPS:
            assert_no_warning(result)
            saved = result.steps[-1]  # Several ranks may need some steps to agree.
            assert saved == scheduled + 2 or ranks > 1, result.log
            assert result.code == STOPS[event], result.log
            assert lines(result, f"has stopped training, and step {saved} is saved") == 1
        else:
            saved = scheduled
            assert result.code != 0, result.log
            assert lines(result, "has stopped training") == 0, result.log

    # A step with NaN is saved. The job fails on it twice, and the next start goes back.
    spoiled = saved // 5 * 5 + 5
    assert job.start(ENDLESS, "NaN", at=spoiled).code != 0
    result = job.start(ENDLESS)
    assert f"resumes from step {spoiled}, which has NaN" in result.log
    assert (result.code, result.steps) == (1, [spoiled + 1]), result.log

    # The job finishes, is started again, and is extended.
    total = saved + 6
    result = job.start(total)
    assert_resumes(result, saved)
    assert result.log.count(f"goes back to step {saved},") == 1, result.log
    assert (result.code, result.weight) == (0, total), result.log
    result = job.start(total)
    assert (result.code, result.steps, result.weight) == (0, [], total), result.log
    assert_no_warning(result)
    knows_total = way != "Accelerate"
    assert lines(result, "no step (is )?left to train|trained nothing") == knows_total, result.log
    result = job.start(total + 3)
    assert_resumes(result, total)
    assert (result.code, result.weight) == (0, total + 3), result.log
    assert_no_warning(result)

    # It goes back, is killed, and does not return to the abandoned steps.
    result = job.start(ENDLESS, "SIGKILL", at=12, back=5)
    assert result.steps == list(range(6, 13)), result.log
    # A script that loads an older step from its manager would load it at each start.
    back = None if way == "Orbax" and not is_launched else 5
    result = job.start(14, back=back)
    assert_resumes(result, 10)
    assert (result.code, result.weight) == (0, 14), result.log
    assert_no_warning(result)


@pytest.mark.parametrize("way", ["Trainer", "Lightning", "Orbax"])
def test_attached_job_resumes_after_a_kill(run, way):
    """The quick sample of the table above. The examples are killed for the other ways in."""
    job = Starts(way, run, is_launched=True, ranks=1)
    assert job.start(9, "SIGKILL", at=7).code != 0
    result = job.start(9)
    assert_resumes(result, 5)
    assert (result.code, result.weight) == (0, 9), result.log
    assert_no_warning(result)
