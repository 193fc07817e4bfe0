"""Makes tierkeep's `CheckpointIO` the default one, for Lightning's own tests.

Those tests look into checkpoints with `torch.load`. So that reads tierkeep's, too. They also
list the folder of the checkpoints, so the run is elsewhere.
"""

import functools
import os
import tempfile

import lightning.pytorch.strategies.strategy
import pytest
import torch

from tierkeep._job import storage
from tierkeep.lightning import CheckpointIO, _markers


@pytest.fixture(autouse=True)
def io_in_place():
    torch_load, run = torch.load, f"{tempfile.mkdtemp()}/run"

    def load(file, map_location=None, *arguments, **options):
        path = file if isinstance(file, str | os.PathLike) else getattr(file, "path", None)
        if path is None or not os.path.isfile(path) or _markers.read(path) is None:
            return torch_load(file, map_location, *arguments, **options)
        return CheckpointIO().load_checkpoint(path, map_location)

    ours = functools.partial(CheckpointIO, run)
    # Not the fixture `monkeypatch`: it would then end after Lightning's check of the environment.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "load", load)
        patch.setattr(lightning.pytorch.strategies.strategy, "TorchCheckpointIO", ours)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Closes the runs, as the end of a script does, before Lightning's tests look for threads."""
    try:
        return (yield)
    finally:
        storage.close_all()
