"""A run with a bucket and `disk=` has two names: its URL and its folder."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from processes import ended, python

import tierkeep

KILLED = """
    import os, sys, tierkeep
    ckpt = tierkeep.Checkpointer(sys.argv[1], disk=sys.argv[2], disk_every=2, object_every=2)
    ckpt.restore({"step": 0})
    ckpt.save(2, {"step": 2}).wait("object", 60)
    ckpt.save(int(sys.argv[3]), {"step": int(sys.argv[3])}).wait("ram", 60)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_reader_of_the_url_finds_the_ram_of_its_own_run_only(ram: Path, tmp_path: Path) -> None:
    urls = {step: f"file://{tmp_path}/bucket{step}/gpt" for step in (3, 5)}
    for step, url in urls.items():
        (tmp_path / f"bucket{step}").mkdir()
        code, _, log = ended(python(KILLED, url, tmp_path / f"disk{step}", step))
        assert code == -signal.SIGKILL, log
    for step, url in urls.items():
        assert (tierkeep.latest_step(url), tierkeep.load(url)) == (step, {"step": step})


def test_added_bucket_resumes(run: Path, tmp_path: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"step": 1})
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket/{run.name}"
    with tierkeep.Checkpointer(url, disk=run.parent) as ckpt:
        assert ckpt.restore({"step": 0})


def test_pin_of_the_folder_reaches_the_bucket(run: Path, tmp_path: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"step": 1}).wait("disk", 60)
        ckpt.pin(1)
    (tmp_path / "bucket").mkdir()
    url = f"file://{tmp_path}/bucket/{run.name}"
    with tierkeep.Checkpointer(url, disk=run.parent) as ckpt:
        ckpt.restore({"step": 0})
        for step in (2, 3, 4):
            ckpt.save(step, {"step": step}).wait("object", 60)
    assert [info.step for info in tierkeep.steps(url) if info.pinned] == [1]
