"""Which of the Trainer's own checkpoints a run resumes from."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Any

import pytest
from test_transformers import Kill, Killed, make
from transformers import TrainerCallback

import tierkeep
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.usefixtures("run")


def job(
    root: Path,
    run: str | None = "run",
    kill: int = 0,
    lr: float = 0.05,
    fresh: bool = False,
    more: Any = None,
    **how: Any,
) -> int:
    """The run saves even steps, and the Trainer step 5. Returns the step that it resumed from."""
    options = {"save_strategy": "steps", "save_steps": 5, "logging_steps": 2, "max_steps": 5}
    trainer = make(root / "out", 0, Kill(kill), learning_rate=lr, **options)
    if more:
        trainer.add_callback(more)
    keeper = CheckpointCallback(root / str(run), every=2, fresh=fresh)
    path = run and keeper.newest(trainer, **how)
    with contextlib.suppress(Killed):
        trainer.train(path)
    if keeper.ckpt:
        keeper.ckpt.close()
    return int(path.rpartition("-")[2]) if path else 0


HISTORIES = {
    "before tierkeep": ([{"run": None}], 5),
    "continued without tierkeep": ([{"kill": 3}, {"run": None}], 5),
    "another job": ([{"kill": 3}, {"run": None, "lr": 0.1}], 2),
    "another run": ([{"run": "other"}], 0),
    "fresh": ([{}, {"fresh": True, "kill": 3}], 2),
    "fresh without a save": ([{"run": None}, {"fresh": True, "kill": 1}], 0),
    "rollback": ([{}, {"step": 4, "rollback": True, "kill": 5}], 4),
}


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("name", HISTORIES)
def test_only_a_checkpoint_that_continues_the_run_is_used(tmp_path: Path, name: str) -> None:
    starts, step = HISTORIES[name]
    for start in starts:
        job(tmp_path, **start)
    assert job(tmp_path) == step
    assert tierkeep.latest_step(tmp_path / "run") == 5


class Freeze(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        if state.global_step == 1:
            next(more["model"].parameters()).requires_grad_(False)


@pytest.mark.slow
def test_newer_checkpoint_is_skipped_if_it_lacks_parts_of_the_run(tmp_path: Path) -> None:
    job(tmp_path, kill=3, more=Freeze())
    job(tmp_path, run=None, more=Freeze())
    assert job(tmp_path, more=Freeze()) == 2


class Diverge(TrainerCallback):
    """Spoils the weights in step `at`, and exits after the next step that begins with them."""

    def __init__(self, at: int) -> None:
        self.at = at

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **more: Any) -> None:
        weight = next(model.parameters())
        if weight.isnan().any():
            sys.exit("the loss is NaN")
        if state.global_step == self.at:
            weight.data.fill_(float("nan"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every", "expected"), [(2, [0, 4, 2, 4, 6]), (3, [0, 4, 4, 3, 4, 6])], ids=["both", "native"]
)
def test_job_goes_back_from_a_checkpoint_with_nan(
    tmp_path: Path, every: int, expected: list[int]
) -> None:
    starts: list[int] = []
    for index in range(len(expected)):
        # The start that goes back is killed after the Trainer has saved step 4 again.
        kill = Kill(5 if index == len(expected) - 3 else 0)
        options = {"save_strategy": "steps", "save_steps": 4, "max_steps": 6}
        trainer = make(tmp_path / "out", 0, kill, **options)
        trainer.add_callback(Diverge(0 if starts else 4))
        keeper = CheckpointCallback(tmp_path / "run", every=every)
        path = keeper.newest(trainer)
        starts.append(int(path.rpartition("-")[2]) if path else 0)
        with contextlib.suppress(SystemExit, Killed):
            trainer.train(path)
        if keeper.ckpt:
            keeper.ckpt.close()
    assert starts == expected
    assert not next(trainer.model.parameters()).isnan().any()
    assert (tmp_path / "out/abandoned-checkpoint-4").exists()
