"""A start resumes the run that the user means: not a deleted one, and not a new one beside it."""

from __future__ import annotations

import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from agents import COMMAND
from processes import ended, python

import tierkeep

KILLED = """
    import os, sys, tierkeep
    ckpt = tierkeep.Checkpointer(sys.argv[1], disk=sys.argv[2] or None)
    ckpt.restore({"step": 0})
    ckpt.save(7, {"step": 7})
    ckpt.wait_all()
    os.kill(os.getpid(), 9)
"""


def killed(run: str | Path, disk: Path | None = None) -> None:
    """Leaves step 7 in all tiers."""
    code, _, log = ended(python(KILLED, run, disk or ""))
    assert code == -signal.SIGKILL, log


def train(run: str | Path, step: int = 0, **options: Any) -> int:
    """Returns the step that the job resumes from. Then it saves `step`, or the next one."""
    state = {"step": 0}
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.restore(state)
        ckpt.save(step or state["step"] + 1, {"step": step or state["step"] + 1})
    return state["step"]


@pytest.fixture
def other_storage(tmp_path: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        if Path(folder).stat().st_dev == tmp_path.stat().st_dev:
            pytest.skip("the temporary files are in /dev/shm")
        yield Path(folder)


@pytest.mark.parametrize("is_emptied", [False, True])
@pytest.mark.parametrize("scheme", ["", "file://"])
@pytest.mark.parametrize("has_agent", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_deleted_run_does_not_come_back_from_ram(
    run, has_agent, scheme, is_emptied, request, caplog
):
    if has_agent:
        request.getfixturevalue("agent")
    killed(f"{scheme}{run}")
    run.rename(run.with_name("deleted"))  # In one call, because an agent still tidies up.
    if is_emptied:
        run.mkdir()
    assert [train(f"{scheme}{run}") for _ in range(2)] == [0, 1]
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


@pytest.mark.parametrize("is_emptied", [False, True])
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_deleted_run_is_not_read_from_ram(run, tmp_path, scheme, is_emptied):
    path = f"{scheme}{run}"
    killed(path)
    shutil.rmtree(run)
    if is_emptied:
        run.mkdir()
    assert tierkeep.latest_step(path) is None
    with pytest.raises(tierkeep.CheckpointNotFoundError, match=f"{path}, which was deleted"):
        tierkeep.load(path)
    for words in (["ls", path], ["export", path, "--to", tmp_path / "model.safetensors"]):
        done = subprocess.run([COMMAND, *words], capture_output=True, text=True)
        assert (done.returncode, done.stdout) == (3, "")
        assert "which was deleted" in done.stderr


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_run_is_read_from_ram_if_the_storage_may_be_unmounted(ram, tmp_path, other_storage, scheme):
    mount = tmp_path / "mount"
    mount.symlink_to(other_storage)
    # The name in RAM follows links, so a folder is named by its real path.
    path = f"{scheme}{mount if scheme else other_storage}/gpt"
    killed(path)
    if scheme:
        mount.unlink()
        mount.mkdir()
    else:
        shutil.rmtree(other_storage / "gpt")
        [note] = [folder / "_disk" for folder in ram.glob("gpt-*")]
        attempt = str(note.readlink()).split()[0]
        note.unlink()
        note.symlink_to(f"{attempt} 0:0")  # The run was on another file system.
    assert (tierkeep.latest_step(path), tierkeep.load(path)["step"]) == (7, 7)


def test_deleted_run_does_not_replace_the_one_that_another_node_has_started(run, ram):
    for _ in range(3):
        train(run)
    killed(run)
    shutil.rmtree(run)
    assert train(run, ram_dir=ram / "other") == 0
    assert [train(run), train(run, ram_dir=ram / "other"), train(run)] == [1, 2, 3]


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_run_whose_old_records_were_purged_resumes(run, scheme):
    killed(f"{scheme}{run}")
    shutil.rmtree(run / "attempts")
    assert train(f"{scheme}{run}") == 7


@pytest.mark.parametrize(("lost", "step"), [(["disk"], 7), (["disk", "bucket"], 0)])
def test_bucket_decides_if_the_local_folder_is_gone(ram, tmp_path, lost, step):
    url, disk = f"file://{tmp_path}/bucket/gpt", tmp_path / "disk"
    killed(url, disk)
    for name in lost:
        shutil.rmtree(tmp_path / name / "gpt")
    assert train(url, disk=disk) == step


@pytest.mark.parametrize("keeps_run", [False, True])
def test_user_chooses_if_only_the_local_folder_is_left(ram, tmp_path, keeps_run):
    url, disk = f"file://{tmp_path}/bucket/gpt", tmp_path / "disk"
    killed(url, disk)
    shutil.rmtree(tmp_path / "bucket/gpt")
    with pytest.raises(tierkeep.InvalidError, match=f"rm --yes {disk}/gpt.*rollback=True"):
        train(url, disk=disk)
    if keeps_run:
        with tierkeep.Checkpointer(url, disk=disk) as ckpt:
            ckpt.restore({"step": 0}, step=7, rollback=True)
    else:
        tierkeep.remove(disk / "gpt")
    assert train(url, disk=disk) == 7 * keeps_run


@pytest.mark.parametrize(("way_out", "step"), [("mount", 7), ("rm", 0), ("fresh", 0)])
def test_user_chooses_if_the_storage_may_be_unmounted(ram, tmp_path, other_storage, way_out, step):
    mount = tmp_path / "mount"
    url = f"file://{mount}/gpt"
    mount.symlink_to(other_storage)
    killed(url)
    mount.unlink()
    mount.mkdir()
    for _ in range(2):
        with pytest.raises(tierkeep.UnavailableError, match=f"mount.*rm --yes {url}"):
            train(url)
    if way_out == "mount":
        shutil.rmtree(mount)
        mount.symlink_to(other_storage)
    elif way_out == "rm":
        tierkeep.remove(url)
    assert train(url, fresh=way_out == "fresh") == step


@pytest.mark.parametrize("mistake", ["disk", "space after URL", "space after folder"])
def test_new_run_does_not_start_beside_the_one_that_is_meant(run, tmp_path, mistake, caplog):
    meant, given, options = {
        "disk": (run, f"file://{tmp_path}/bucket/{run.name}", {"disk": run}),
        "space after URL": (f"file://{run}", f"file://{run} ", {}),
        "space after folder": (run, f"{run} ", {}),
    }[mistake]
    train(meant, 5)
    with pytest.raises(tierkeep.InvalidError, match=f"resuming the run {meant}, .*fresh=True"):
        train(given, **options)
    assert train(given, fresh=True, **options) == 0
    caplog.clear()
    assert (train(given, **options), train(meant)) == (1, 5)
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


def test_run_below_another_one_may_have_its_folder_in_that_of_the_other(ram, tmp_path):
    url = f"file://{tmp_path}/bucket/gpt"
    train(url, 5, disk=tmp_path / "disk")
    assert train(f"{url}/eval", disk=tmp_path / "disk/gpt") == 0
