"""The decisions of `tierkeep rehearse`, from reports that need no start of a script."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tierkeep._cli.rehearse import digest, hooks, source
from tierkeep._cli.rehearse.scratch import Plan
from tierkeep._cli.rehearse.start import Start
from tierkeep._cli.rehearse.verdict import Comparison, Verdict

GENERATOR = "random number generator"


def verdict(noise: float, kind: str, value: Callable[[int], int]) -> Verdict:
    """Resumes from step 3. `x` is outside the state, and a function of the steps since a start."""
    starts = [Start(Plan("", 0, number, None, None)) for number in range(3)]
    for number, start in enumerate(starts):
        began = 3 if number else 0
        start._add({"kind": "window", "has_workers": False})
        start._add({"kind": "assigned", "names": ["x"]})
        start._add({"kind": "variables", "names": ["x"], "values": {"x": digest.of(value(0))}})
        for step in range(4 if number else 3, 9):
            error = noise * np.random.default_rng([number, step]).normal(size=13) * (step > 3)
            inside = digest.of({"weights": step + error})
            outside = {"x": (kind, digest.of(value(step - began)))}
            where = {"step": step, "run": "run", "rank": 0, "savers": [0], "unsaved": []}
            start._add({"kind": "step", "step": step})
            start._add({"kind": "state", **where, "inside": inside, "outside": outside})
    return Comparison(starts, sorted(starts[1].states), []).verdict()


def test_lost_generator_gets_a_hint_if_noise_may_hide_its_effect() -> None:
    result = verdict(1e-3, GENERATOR, lambda steps: steps)
    assert result.notes[0].startswith(f"the {GENERATOR} `x` is not restored: add it to the state")


@pytest.mark.parametrize("noise", [0, 1e-3])
@pytest.mark.parametrize("kind", ["variable", "module", "optimizer", "scheduler", GENERATOR])
def test_value_outside_the_state_is_named_and_never_fails_a_script(noise: float, kind: str) -> None:
    result = verdict(noise, kind, lambda steps: steps)
    assert result.verdict == ("within_noise" if noise else "exact")
    assert "`x`" in str(result.notes) and not result.causes


def test_counter_that_is_still_zero_gets_advice_that_needs_no_other_step() -> None:
    [note] = verdict(0, "variable", lambda _: 0).notes
    assert "`x`" in note and "add each to the state" in note and "--at" not in note


@pytest.mark.parametrize(("noise", "expected"), [(0.01, "within_noise"), (0.1, "nondeterministic")])
def test_limit_of_the_noise_is_stated_if_it_fails_a_script(noise: float, expected: str) -> None:
    result = verdict(noise, "variable", lambda _: 0)
    assert result.verdict == expected
    assert ("Above 5%, a correct script fails too" in str(result.notes)) != result.passes


@pytest.mark.parametrize(
    ("script", "is_assigned"),
    [
        ("for k in (): x[k] = 1\nfor step in [1]: found = assigned()", False),
        ("for _ in [1]:\n for k in (): x[k] = 1\n found = assigned()", True),
        ("def f():\n return assigned()\nfor step in [1]:\n x[step] = 1\n found = f()", True),
        ("def f():\n x = 1\nfound = assigned()", False),
        ("def f():\n global x; x = 1\nfound = assigned()", True),
        ("class One:\n def update(me): me.x = 1\nfound = assigned()", True),
        ("class One:\n def __init__(me): me.x = 1\nfound = assigned()", False),
    ],
)
def test_variables_that_training_may_assign(script: str, is_assigned: bool, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(f"x = {{}}\n{script}\nlen(x)")
    found = runpy.run_path(str(tmp_path / "train.py"), {"assigned": source.assigned})["found"]
    assert ("x" in found) == is_assigned


@pytest.mark.parametrize(("unit", "period", "checkpoint"), [(1, 1, 3), (1, 8, 8), (5, 8, 10)])
def test_checkpoint_waits_until_the_optimizer_has_a_state(
    unit: int, period: int, checkpoint: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks, "plan", lambda: Plan("", 0, 0, None, None))
    monkeypatch.setattr(digest, "has_optimizer", lambda: False)
    process, chosen = hooks._Process(), []
    process._updates._is_watching = True
    for step in range(1, 20):
        if step % period == 0:
            process._updates._hook()
        process._updates.note(step)
        chosen += [step] * process._is_checkpoint(step, {"at": 3, "unit": unit})
    assert chosen[0] == checkpoint
