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
        start._add({"kind": "window", "counters": {}, "has_workers": False})
        start._add({"kind": "roles", "harmless": [], "looped": ["x"], "read": []})
        start._add({"kind": "variables", "names": ["x"], "values": {"x": digest.of(value(0))}})
        for step in range(4 if number else 3, 9):
            error = noise * np.random.default_rng([number, step]).normal(size=13) * (step > 3)
            inside = digest.of({"weights": step + error})
            outside = {"x": (kind, digest.of(value(step - began)))}
            where = {"step": step, "run": "run", "rank": 0, "savers": [0], "unsaved": []}
            start._add({"kind": "step", "step": step})
            start._add({"kind": "state", **where, "inside": inside, "outside": outside})
    return Comparison(starts, sorted(starts[1].states), []).verdict()


def test_lost_generator_is_incomplete_if_noise_hides_its_effect() -> None:
    result = verdict(1e-3, GENERATOR, lambda steps: steps)
    assert result.verdict == "incomplete"
    assert result.causes == [f"the {GENERATOR} `x` is not restored: add it to the state"]


@pytest.mark.parametrize(("noise", "kind"), [(0, "variable"), (1e-3, "variable"), (0, GENERATOR)])
def test_ignore_is_advised_only_for_a_variable_without_noise(noise: float, kind: str) -> None:
    result = verdict(noise, kind, lambda steps: steps)
    [cause] = result.causes
    assert result.verdict == "unproven" and "Add each to the state" in cause
    assert ("--ignore x" in cause) == (kind == "variable" and not noise)
    assert ("noise" in cause) == bool(noise)


def test_counter_that_is_still_zero_gets_advice_that_needs_no_other_step() -> None:
    [note] = verdict(0, "variable", lambda _: 0).notes
    assert "`x`" in note and "add each to the state" in note and "--at" not in note


@pytest.mark.parametrize(("noise", "expected"), [(0.01, "within_noise"), (0.1, "nondeterministic")])
def test_limit_of_the_noise_is_stated_if_it_fails_a_script(noise: float, expected: str) -> None:
    result = verdict(noise, "variable", lambda _: 0)
    assert result.verdict == expected
    assert ("Above 5%, a correct script fails too" in str(result.notes)) != result.passes


@pytest.mark.parametrize(
    ("script", "is_looped"),
    [
        ("for k in (): x[k] = 1\nfor step in [1]: found = roles('x')", False),
        ("for _ in [1]:\n for k in (): x[k] = 1\n found = roles('x')", True),
        ("def f():\n for k in (): x[k] = 1\nfor step in [1]: found = roles('x')", True),
        ("def f():\n return roles('x')\nfor step in [1]:\n x[step] = 1\n found = f()", True),
    ],
)
def test_loop_that_has_ended_before_training_does_not_count(
    script: str, is_looped: bool, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(f"x = {{}}\n{script}\nlen(x)")
    found = runpy.run_path(str(tmp_path / "train.py"), {"roles": source.roles})["found"]
    assert found["looped"] == ["x"] * is_looped


@pytest.mark.parametrize(
    ("every", "epoch", "has_update", "checkpoint", "between"),
    [
        (50, 0, lambda step: step % 4 == 0, 10, 50),
        (1, 0, lambda step: step % 4 == 0, 5, 5),
        (100, 0, lambda step: step % 4 == 0, 20, None),
        (100, 0, lambda step: step % 4 == 1, 20, 100),
        # The script's first save after the first epoch follows an update, and its next does not.
        (10, 12, lambda step: step % 4 == 0, 30, 10),
        (10, 10, lambda step: step % 4 == 0, 30, 10),
        # The end of an epoch has an update too.
        (11, 11, lambda step: step % 11 % 4 == 0, 22, None),
        # A gradient scaler skips steps.
        (1, 0, lambda step: step not in (1, 2, 59), 4, None),
    ],
)
def test_checkpoint_is_between_updates_if_the_script_saves_there(
    every: int,
    epoch: int,
    has_update: Callable[[int], bool],
    checkpoint: int,
    between: int | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hooks, "plan", lambda: Plan("", 0, 0, None, None))
    monkeypatch.setattr(digest, "has_optimizer", lambda: False)
    process = hooks._Process()
    process.every, process._updates._is_watching = every, True
    unit = max(n for n in range(1, 21) if every % n == 0)
    window, fair = {"at": max(3, epoch + 1), "unit": unit, "epoch": epoch}, []
    for step in range(1, 61):
        if has_update(step):
            process._updates._hook()
        process._updates.note(step)
        fair += [step] * process._is_checkpoint(step, window)
    assert fair[0] == checkpoint
    assert process._updates.save_between(every, epoch) == between
