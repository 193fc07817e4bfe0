"""The examples of docs/guides/experiments.md do what their comments say."""

import os
import re
import subprocess
from pathlib import Path

import pytest
import torch
from agents import COMMAND
from repository import ROOT
from safetensors.torch import load_file

import tierkeep

PAGE = (ROOT / "docs/guides/experiments.md").read_text()


def started(code):
    """Runs `code` as a new start of a job. Returns its batches."""
    model, seen = torch.nn.Linear(1, 1, bias=False), []
    model.weight.data.zero_()

    def train(batch):
        seen.append(batch)
        model.weight.data += 1

    names = {"state": {"model": model}, "loader": range(1, 1000), "train": train}
    exec(code, {"tierkeep": tierkeep, **names})
    return seen


@pytest.mark.slow
def test_examples(ram, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TIERKEEP_EVERY", "100")
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "100")
    monkeypatch.setenv("PATH", f"{Path(COMMAND).parent}:{os.environ['PATH']}")
    branch, skip = re.findall(r"```python\n(.*?)```", PAGE, re.S)
    assert started(skip.replace(', rollback_to="200:skip=20"', "")) == [*range(1, 301)]
    for export in re.findall(r"^(?:\$ )?(tierkeep export .*)", PAGE, re.M):
        subprocess.run(export.replace("ckpt/gpt", "ckpt/demo").split(), check=True)
    assert load_file("mean/model.safetensors")["weight"] == 200
    assert load_file("mean.safetensors")["weight"] == 250
    assert started(branch) == [*range(201, 301)]
    assert started(skip) == [*range(221, 321)]
