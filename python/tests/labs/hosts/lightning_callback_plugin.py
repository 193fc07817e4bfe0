"""Adds a `CheckpointCallback` that saves every step to each `fit` of Lightning's own tests."""

import tempfile

import pytest
from lightning.pytorch import Trainer

from tierkeep.lightning import CheckpointCallback


@pytest.fixture(autouse=True)
def callback_in_place(monkeypatch):
    fit = Trainer.fit

    def fit_and_save(trainer, *arguments, **options):
        with tempfile.TemporaryDirectory() as folder:
            ours = CheckpointCallback(f"{folder}/run", every=1)
            trainer.callbacks.append(ours)
            try:
                return fit(trainer, *arguments, **options)
            finally:
                others = (c for c in trainer.callbacks if ours not in (c, getattr(c, "owner", 0)))
                trainer.callbacks = list(others)

    monkeypatch.setattr(Trainer, "fit", fit_and_save)
