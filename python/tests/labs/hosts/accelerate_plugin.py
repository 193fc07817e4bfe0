"""Puts a `Keeper` in place of `save_state` and `load_state`, for Accelerate's own tests.

Those tests name checkpoints by folders. So each save leaves an empty folder with the name that
Accelerate would give it, for as long as the run keeps the step.
"""

import os
from pathlib import Path

import pytest
from accelerate import Accelerator

import tierkeep
from tierkeep._job.parts import parts_of
from tierkeep.accelerate import Keeper


@pytest.fixture(autouse=True)
def keeper_in_place(monkeypatch, tmp_path):
    run, steps = tmp_path / "run", {}

    def save_state(accelerator, output_dir=None, **_):
        project = accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            output_dir = f"{project.project_dir}/checkpoints/checkpoint_{project.iteration}"
        project.iteration += 1
        step = len(steps) + 1
        kept = {} if project.total_limit else {"keep_every": 1}
        with Keeper(accelerator, run, **kept) as keeper:
            parts_of(keeper.ckpt).restorer.find()  # Goes on without a restore.
            keeper.save(step)
        steps[Path(output_dir).absolute()] = step
        os.makedirs(output_dir, exist_ok=True)
        there = {info.step for info in tierkeep.steps(run) if info.sealed}
        for folder, saved in steps.items():
            if saved not in there and folder.exists():
                folder.rmdir()

    def load_state(accelerator, input_dir=None, **_):
        step = None if input_dir is None else steps[Path(input_dir).absolute()]
        with Keeper(accelerator, run) as keeper:
            assert keeper.restore(step=step, rollback=step is not None) is not None

    monkeypatch.setattr(Accelerator, "save_state", save_state)
    monkeypatch.setattr(Accelerator, "load_state", load_state)
