"""Which of the Trainer's own checkpoints a run resumes from."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
from test_transformers import Kill, Killed, make

import tierkeep
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.usefixtures("run")


def job(
    root: Path,
    run: str | None = "run",
    kill: int = 0,
    lr: float = 0.05,
    fresh: bool = False,
    **how: Any,
) -> int:
    """The run saves even steps, and the Trainer step 5. Returns the step that it resumed from."""
    options = {"save_strategy": "steps", "save_steps": 5, "logging_steps": 2, "max_steps": 5}
    trainer = make(root / "out", 0, Kill(kill), learning_rate=lr, **options)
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
