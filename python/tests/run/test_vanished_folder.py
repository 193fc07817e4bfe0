"""A run's folder is deleted, unmounted or full while its job needs it."""

import contextlib
import os
import shutil
import subprocess

import numpy as np
import pytest
from agents import COMMAND

import tierkeep


def state(step):
    return {"w": np.full(1000, step)}


def save(ckpt, *steps):
    for step in steps:
        ckpt.save(step, state(step), metrics={"loss": abs(step - 2.0)}).wait("disk", 60)


def on_disk(run):
    return {int(seal.parts[-3]) for seal in run.glob("0*/*/CHECKPOINT.json")}


@pytest.fixture(params=["embedded", "agent"])
def owner(request):
    if request.param == "agent":
        request.getfixturevalue("agent")


@pytest.fixture
def mount(run):
    """Mounts a small volume at the folder above `volume_run`. Yields a switch for that."""
    if os.geteuid():
        pytest.skip("only root can mount a volume")
    volume, point = run.parent / "volume", run.parent / "point"
    volume.mkdir(parents=True)
    point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "none", volume], check=True)

    def set_mounted(is_mounted):
        words = ["mount", "--bind", volume] if is_mounted else ["umount", "--lazy"]
        subprocess.run([*words, point], check=True)

    set_mounted(True)
    yield set_mounted
    if point.is_mount():
        set_mounted(False)
    subprocess.run(["umount", "--lazy", volume], check=True)


@pytest.fixture
def volume_run(run, mount):
    return run.parent / "point" / run.name


@pytest.mark.parametrize(
    ("kept_by", "lost"),
    [
        ("nothing", None),
        ("keep_every", "step 2 should stay for ever"),
        ("keep_best", "step 2 is among the best"),
        ("pin", "step 2 is pinned"),
        ("late pin", "step 4 is pinned"),
        ("earlier start", "step 2 is pinned"),
        ("removed pin", None),
        ("bucket", None),
    ],
)
def test_close_raises_for_kept_steps_that_were_deleted_with_the_folder(
    run, owner, tmp_path, caplog, kept_by, lost
):
    (tmp_path / "bucket").mkdir()
    bucket = f"file://{tmp_path}/bucket/{run.name}"
    options = {
        "keep_every": {"keep_every": 2},
        "keep_best": {"keep_best": 1, "metric": "loss", "mode": "min"},
        "bucket": {"disk": run.parent},
    }.get(kept_by, {})
    ckpt = tierkeep.Checkpointer(bucket if kept_by == "bucket" else run, **options)
    save(ckpt, 1, 2)
    if kept_by in ("pin", "earlier start", "removed pin", "bucket"):
        ckpt.pin(2)
    if kept_by == "earlier start":
        ckpt.close()
        ckpt = tierkeep.Checkpointer(run)
        ckpt.restore(state(0))
    if kept_by == "removed pin":
        subprocess.run([COMMAND, "pin", "--remove", run, "2"], check=True)
    save(ckpt, 3, 4)
    if kept_by == "late pin":
        ckpt.pin(4)
    if kept_by == "bucket":
        fifth = ckpt.save(5, state(5))
        fifth.wait("disk", 60)
        fifth.wait("object", 60)
    run.rename(tmp_path / "trash")
    shutil.rmtree(tmp_path / "trash")
    save(ckpt, 6, 7, 8)
    with pytest.raises(tierkeep.UnavailableError, match=lost) if lost else contextlib.nullcontext():
        ckpt.close()
    assert "was deleted while the job was running" in caplog.text
    with tierkeep.Checkpointer(bucket if kept_by == "bucket" else run, **options) as again:
        assert again.restore(state(0)).step == 8


@pytest.mark.parametrize("returns", [False, True])
def test_nothing_is_stored_beneath_a_mount_point(volume_run, mount, owner, returns):
    ckpt = tierkeep.Checkpointer(volume_run)
    save(ckpt, 1)
    ckpt.pin(1)
    save(ckpt, 2)
    mount(False)
    for step in (3, 4, 5):
        with pytest.raises(tierkeep.UnavailableError, match="no longer mounted"):
            save(ckpt, step)
    if returns:
        assert not volume_run.exists()
        mount(True)
        save(ckpt, 6)
        ckpt.close()
        assert on_disk(volume_run) >= {1, 6}
    else:
        with pytest.raises(tierkeep.UnavailableError, match="no longer mounted"):
            ckpt.close()
        assert not volume_run.exists()


def test_start_on_a_full_disk_fails_with_advice(volume_run):
    with tierkeep.Checkpointer(volume_run) as ckpt:
        save(ckpt, 1)
    filler = volume_run.parent / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(4 << 20))
    with (
        pytest.raises(tierkeep.UnavailableError, match="Free some space"),
        tierkeep.Checkpointer(volume_run) as ckpt,
    ):
        ckpt.restore(state(0))
    filler.unlink()
    with tierkeep.Checkpointer(volume_run) as ckpt:
        assert ckpt.restore(state(0)).step == 1
