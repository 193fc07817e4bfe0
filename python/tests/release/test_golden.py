"""What each release wrote opens whole: the runs in `golden`, a folder a format."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from agents import COMMAND
from golden.write import state
from repository import TESTS

import tierkeep

FORMATS = sorted(path.name for path in (TESTS / "golden").glob("format*"))


@pytest.fixture(params=FORMATS)
def golden(request: pytest.FixtureRequest, tmp_path: Path, ram: Path) -> Path:
    """A copy that can be written to."""
    written = TESTS / "golden" / request.param
    return Path(shutil.copytree(written, tmp_path / "runs", symlinks=True))


def blank(rank: int) -> dict[str, Any]:
    """The same state before it has trained."""
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 9, 0.9)
    tensors = {"half": torch.zeros(2, 3, dtype=torch.bfloat16)}
    return {"model": model, "optim": optimizer, "sched": scheduler, **tensors}


def assert_same(found: dict[str, Any], run: Path, rank: int) -> None:
    (file,) = run.glob(f"*3/*/rank-{rank:06}-*.safetensors")
    # What the release has trained: another processor may round otherwise.
    stored = safetensors.torch.load_file(file)
    meant = state(rank)
    torch.testing.assert_close(found["model"].weight, meant["model"].weight)
    tensors = {f"model/{name}": tensor for name, tensor in found["model"].state_dict().items()}
    for index, moments in found["optim"].state_dict()["state"].items():
        tensors |= {f"optim/state/{index}/{name}": one for name, one in moments.items()}
    tensors["half"] = found["half"]
    assert tensors.keys() == stored.keys()
    assert all(torch.equal(tensor, stored[name]) for name, tensor in tensors.items())
    # The torch that wrote the run may have more fields than this one.
    assert found["sched"].state_dict().items() >= meant["sched"].state_dict().items()
    assert (found["seen"], found["names"]) == (meant["seen"], meant["names"])
    assert torch.equal(found["half"], meant["half"])


def test_run_in_each_released_format_resumes(golden: Path) -> None:
    with tierkeep.Checkpointer(golden / "one") as ckpt:
        newest = ckpt.steps()[-1]
        assert (newest.step, newest.metrics, newest.tags) == (3, {"loss": 1 / 3}, ("golden",))
        live = blank(0)
        found = ckpt.restore(live)
        assert found is not None and found.step == 3
        assert_same(live, golden / "one", 0)
        ckpt.save(4, live).wait("disk", 30)
    assert tierkeep.load(golden / "one")["seen"] == 100


@pytest.mark.parametrize("rank", [0, 1])
def test_each_rank_restores_its_state_from_a_released_format(golden: Path, rank: int) -> None:
    ckpt = tierkeep.Checkpointer(golden / "two", rank=rank, world_size=2)
    live = blank(rank)
    found = ckpt.restore(live, read_only=True)
    assert found is not None and found.step == 3
    assert_same(live, golden / "two", rank)


def test_commands_read_every_released_format(golden: Path) -> None:
    for run in ("one", "two"):
        for command in ("ls", "inspect", "verify"):
            done = subprocess.run([COMMAND, command, golden / run], capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
