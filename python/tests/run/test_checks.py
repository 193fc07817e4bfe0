"""Checks only observe a run."""

from __future__ import annotations

import numpy as np
import pytest

import tierkeep
from tierkeep._run import checks
from tierkeep._run.checks.base import Check

METHODS = {name for name in vars(Check) if not name.startswith("_")}


@pytest.fixture
def calls(monkeypatch, failed_checks):
    """Puts a check that fails in every method before the real ones, and lists its calls."""
    seen = []

    def failing(name):
        def method(*_, **__):
            seen.append(name)
            raise RuntimeError(name)

        return method

    broken = type("Broken", (Check,), {name: failing(name) for name in METHODS})
    monkeypatch.setattr(checks, "CHECKS", (broken, *checks.CHECKS))
    yield seen
    assert len(failed_checks) == len(seen)
    failed_checks.clear()


def test_failing_check_fails_neither_the_run_nor_the_other_checks(run, calls, caplog):
    state = {"w": np.zeros(4)}
    with tierkeep.Checkpointer(run, every=2) as ckpt:
        assert ckpt.restore(state) is None
        for step in (1, 2, 3, 1):
            ckpt.step(step, {"w": np.full(4, float(step))})
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(state).step == 2
    assert state["w"][0] == 2
    assert set(calls) == METHODS
    assert "steps must increase" in caplog.text


def test_only_the_first_step_without_a_save_runs_checks(run, calls):
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        for step in range(1, 100):
            ckpt.step(step, {"w": np.zeros(4)})
        assert calls == ["opened", "skipped"]
