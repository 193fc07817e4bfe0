"""Makes each Trainer of transformers' own tests save with tierkeep, and resume from there.

The tests resume from a folder of the Trainer's, such as `checkpoint-5`. In its place the training
gets a copy of the run that was saved beside that folder, rolled back to the same step.
"""

import os
import shutil
import tempfile

import pytest
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

import tierkeep.transformers
from tierkeep._job.parts import parts_of


class Noting(TrainerCallback):
    """Notes the run and the step that belong to each folder."""

    def __init__(self, run, steps):
        self.run, self.steps = run, steps

    def on_save(self, args, state, control, **_):
        folder = os.path.realpath(f"{args.output_dir}/checkpoint-{state.global_step}")
        self.steps[folder] = (self.run, state.global_step)


@pytest.fixture(autouse=True)
def callback_in_place(monkeypatch):
    train, steps = Trainer.train, {}

    def train_and_save(trainer, resume_from_checkpoint=None, **options):
        run, folder = f"{tempfile.mkdtemp()}/run", resume_from_checkpoint
        if folder is True:
            folder = get_last_checkpoint(trainer.args.output_dir)
        if folder and os.path.isdir(folder) and (saved := steps.get(os.path.realpath(folder))):
            shutil.copytree(saved[0], run)
            with tierkeep.Checkpointer(run, keep_every=1) as ckpt:
                parts_of(ckpt).restorer.find(saved[1], rollback=True)
        callback = tierkeep.transformers.CheckpointCallback(run, every=1, keep_every=1)
        noting = Noting(run, steps)
        trainer.add_callback(noting)
        try:
            return train(trainer, callback.newest(trainer) or resume_from_checkpoint, **options)
        finally:
            for ours in (callback, noting):
                trainer.pop_callback(ours)

    monkeypatch.setattr(Trainer, "train", train_and_save)
    monkeypatch.setattr(tierkeep.transformers.CheckpointCallback, "_uses_output_dir", False)
