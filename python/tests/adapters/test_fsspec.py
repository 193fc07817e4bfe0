"""`tierkeep://`: for torch's distributed checkpoint, and for whatever reads files by fsspec."""

from __future__ import annotations

import importlib.metadata
import pickle
import subprocess
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader, FsspecWriter
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import tierkeep
from tierkeep._job import storage
from tierkeep._state._sharded import Box, Pieces
from tierkeep._weights import _dcp_steps
from tierkeep.torch import StorageReader, StorageWriter, _titan

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    yield
    storage.close_all()
    storage._seen.clear()


def state(at: float = 0.0) -> dict[str, Any]:
    return {"model": {"w": torch.arange(6.0).reshape(2, 3) + at}, "lr": 0.1}


def test_dcp_saves_and_loads_with_only_a_tierkeep_url(run: Path) -> None:
    url = f"tierkeep://{run}/step-5"
    dcp.save(state(1), checkpoint_id=url)
    dcp.async_save(state(2), checkpoint_id=f"tierkeep://{run}/step-6").result()
    got = state()
    dcp.load(got, checkpoint_id=url)
    assert torch.equal(got["model"]["w"], state(1)["model"]["w"])
    dcp.load(got, checkpoint_id=f"tierkeep://{run}")
    assert torch.equal(got["model"]["w"], state(2)["model"]["w"])
    assert tierkeep.load(run, 5)["lr"] == 0.1


@pytest.mark.long
def test_tierkeep_url_works_without_importing_tierkeep(run: Path) -> None:
    entry_points = {e.name: e.value for e in importlib.metadata.entry_points(group="fsspec.specs")}
    assert entry_points["tierkeep"] == "tierkeep.fsspec.FileSystem"
    script = (
        "import torch, torch.distributed.checkpoint as dcp\n"
        f"dcp.save({{'w': torch.ones(3)}}, checkpoint_id='tierkeep://{run}/step-1')\n"
        "got = {'w': torch.zeros(3)}\n"
        f"dcp.load(got, checkpoint_id='tierkeep://{run}/step-1')\n"
        "assert got['w'].sum() == 3\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
    assert tierkeep.load(run)["w"].sum() == 3


@pytest.mark.long
def test_tierkeep_urls_work_if_fsspec_is_used_before_torch_is_imported(run: Path) -> None:
    script = (
        "import fsspec, sys\n"
        "fs = fsspec.filesystem('tierkeep')\n"
        "assert 'torch' not in sys.modules\n"
        "import torch, torch.distributed.checkpoint as dcp\n"
        f"dcp.save({{'w': torch.ones(3)}}, checkpoint_id='tierkeep://{run}/step-1')\n"
        "got = {'w': torch.zeros(3)}\n"
        f"dcp.load(got, checkpoint_id='tierkeep://{run}/step-1')\n"
        "assert got['w'].sum() == 3\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
    assert tierkeep.load(run)["w"].sum() == 3


def test_dcp_storage_classes_are_replaced_only_for_tierkeep_urls(tmp_path: Path) -> None:
    ours = FsspecWriter(f"tierkeep://{tmp_path}/run/step-1", overwrite=False)
    assert isinstance(ours, StorageWriter)
    assert isinstance(FsspecReader(f"tierkeep://{tmp_path}/run"), StorageReader)
    theirs = FsspecWriter(f"file://{tmp_path}/other")
    assert type(theirs) is FsspecWriter
    assert type(pickle.loads(pickle.dumps(FsspecReader(f"file://{tmp_path}")))) is FsspecReader
    dcp.save(state(3), storage_writer=theirs)
    got = state()
    dcp.load(got, checkpoint_id=f"file://{tmp_path}/other")
    assert torch.equal(got["model"]["w"], state(3)["model"]["w"])


def test_step_appears_as_a_folder_of_unsharded_safetensors_files(run: Path) -> None:
    full = torch.arange(12, dtype=torch.bfloat16).reshape(4, 3)
    replicated = torch.arange(1000.0)
    ranks = [
        tierkeep.Checkpointer(
            run, rank=rank, world_size=2, attempt_id="5" * 32, replicated=["alike"]
        )
        for rank in range(2)
    ]
    saves = []
    for rank, ckpt in enumerate(ranks):
        cut = Pieces((4, 3), full.dtype)
        cut.boxes.append(Box((2 * rank, 0), full[2 * rank : 2 * rank + 2], ()))
        own = torch.tensor([rank == 0, True])
        saves.append(ckpt.save(7, {"cut": cut, "alike": replicated, "own": own, "none": own[:0]}))
    for save in saves:
        save.wait("disk", 60)
    for ckpt in ranks:
        ckpt.close()
    fs = fsspec.filesystem("tierkeep")
    assert fs.ls(f"tierkeep://{run}", detail=False) == [f"{run}/step-7"]
    files = fs.find(f"tierkeep://{run}")
    assert files == [f"{run}/step-7/rank-0.safetensors", f"{run}/step-7/rank-1.safetensors"]
    for rank, path in enumerate(files):
        data = fs.cat_file(path)
        assert len(data) == fs.size(path)
        got = load(data)
        assert torch.equal(got.pop("cut"), full)
        assert torch.equal(got.pop("alike"), replicated)
        assert got.pop("own").tolist() == [rank == 0, True]
        assert got.pop("none").shape == (0,)
        assert not got
        # In small reads, as a tool that looks at the header does.
        with fs.open(path, block_size=64) as file:
            assert file.read(8) == data[:8]
            file.seek(len(data) - 100)
            assert file.read() == data[-100:]


def test_missing_paths_and_unsupported_operations_give_clear_errors(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state())
    fs = fsspec.filesystem("tierkeep")
    for path in (f"{run}/step-2", f"{run}/step-1/rank-1.safetensors", f"{run}-other"):
        assert not fs.exists(path)
        with pytest.raises(FileNotFoundError):
            fs.info(path)
    assert fs.isdir(f"{run}/step-1")
    assert fs.isfile(f"{run}/step-1/rank-0.safetensors")
    with pytest.raises(ValueError, match="read-only"):
        fs.open(f"{run}/step-1/rank-0.safetensors", "wb")
    with pytest.raises(IsADirectoryError):
        fs.open(f"{run}/step-1")


def test_script_finds_the_newest_step_by_its_dcp_metadata_file(run: Path) -> None:
    fs = fsspec.filesystem("tierkeep")
    assert not fs.exists(str(run))
    dcp.save(state(), checkpoint_id=f"tierkeep://{run}/step-0")
    assert [fs.isfile(f"{step}/.metadata") for step in fs.ls(str(run), detail=False)] == [True]
    assert not fs.exists(f"{run}/step-1/.metadata") and not fs.exists(f"{run}/.metadata")
    with pytest.raises(tierkeep.InvalidError, match="TIERKEEP_KEEP_LAST") as caught:
        fs.rm(f"{run}/step-0", recursive=True)
    assert isinstance(caught.value, NotImplementedError)


@pytest.mark.parametrize("question", ["exists", "isdir", "isfile"])
def test_unreachable_bucket_is_not_mistaken_for_a_new_run(
    question: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def silent(*_: Any) -> None:
        raise tierkeep.UnavailableError("the bucket does not answer")

    fs = fsspec.filesystem("tierkeep")
    monkeypatch.setattr(fs, "_reader", silent)
    with pytest.raises(tierkeep.UnavailableError):
        getattr(fs, question)("s3://bucket/gpt")


def test_dcp_to_torch_save_converts_a_tierkeep_checkpoint(run: Path, tmp_path: Path) -> None:
    dcp.save(state(1), checkpoint_id=f"tierkeep://{run}/step-5")
    dcp_to_torch_save(f"tierkeep://{run}/step-5", tmp_path / "state.pt")
    converted = torch.load(tmp_path / "state.pt")
    assert torch.equal(converted["model"]["w"], state(1)["model"]["w"]) and converted["lr"] == 0.1
    assert type(dcp.FileSystemReader(tmp_path)) is dcp.FileSystemReader


def resume(url: str) -> float:
    """As torchtitan: loads the highest step that has a `.metadata`."""
    fs, path = fsspec.core.url_to_fs(url)
    assert fs.isdir(path)
    names = [name for name in fs.ls(path, detail=False) if fs.isfile(f"{name}/.metadata")]
    step = max(int(name.rpartition("-")[2]) for name in names)
    assert fs.isdir(f"{path}/step-{step}")
    got = state()
    dcp.load(got, checkpoint_id=f"{url}/step-{step}")
    return got["model"]["w"][0, 0].item()


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_job_that_switches_to_the_url_resumes_from_the_steps_of_dcp(run: Path, scheme: str) -> None:
    for step in (5, 10, 15):
        dcp.save(state(step), checkpoint_id=run / f"step-{step}")
    (run / "step-15/.metadata").unlink()
    url = f"tierkeep://{scheme}{run}"
    assert resume(url) == 10
    dcp.save(state(15), checkpoint_id=f"{url}/step-15")
    assert resume(url) == 15
    dcp.save(state(20), checkpoint_id=run / "step-20")
    assert resume(url) == 20


def test_steps_of_dcp_in_a_bucket_are_read_through_fsspec(run: Path, monkeypatch) -> None:
    """A file:// URL stands in for the bucket, with the direct access to its folder turned off."""
    dcp.save(state(5), checkpoint_id=run / "step-5")
    monkeypatch.setattr(_dcp_steps, "_local_folder", lambda run: None)
    monkeypatch.setattr(_dcp_steps._formats, "tool_of", lambda path: None)
    assert resume(f"tierkeep://file://{run}") == 5


@pytest.mark.parametrize("is_first_use", [True, False])
def test_retention_matches_the_torchtitan_checkpoint_manager(
    run: Path, monkeypatch: pytest.MonkeyPatch, is_first_use: bool
) -> None:
    """With a double. `make test-hosts` has the real one."""

    class Manager:
        keep_latest_k = 3
        folder = f"tierkeep://{run}"

        def purge_exempt(self, step: int) -> bool:
            return step == 1

        def save(self, step: int) -> None:
            dcp.async_save(state(), checkpoint_id=f"{self.folder}/step-{step}").result()

    class Derived(Manager):
        pass

    monkeypatch.setenv(_titan._COUNTS, "{}")
    module = types.SimpleNamespace(CheckpointManager=Manager)
    monkeypatch.setitem(sys.modules, "torchtitan.components.checkpointer", module)
    if not is_first_use:
        fsspec.filesystem("tierkeep")
    manager = Derived()
    for step in range(1, 7):
        manager.save(step)
    fsspec.filesystem("tierkeep").rm(f"{run}/step-3", recursive=True)
    storage.close_all()
    assert [info.step for info in tierkeep.steps(run)] == [1, 4, 5, 6]


def test_every_named_step_stays_without_a_manager(run: Path) -> None:
    for step in range(1, 6):
        dcp.save(state(), checkpoint_id=f"tierkeep://{run}/step-{step}")
    storage.close_all()
    assert [info.step for info in tierkeep.steps(run)] == [1, 2, 3, 4, 5]
