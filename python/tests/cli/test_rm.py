"""`tierkeep rm` on a machine without an agent."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from lab import COMMAND

import tierkeep

KILLED = """
import os, sys, tierkeep
ckpt = tierkeep.Checkpointer(sys.argv[1], disk_every=2)
ckpt.save(2, {"n": 2}).wait("disk")
ckpt.save(3, {"n": 3})
os.kill(os.getpid(), 9)
"""


def rm(run: Path, *flags: str) -> int:
    return subprocess.run([COMMAND, "rm", run, *flags], check=False).returncode


@pytest.mark.slow
@pytest.mark.parametrize("has_folder", [True, False])
def test_rm_deletes_the_folder_and_the_memory_of_a_killed_job(
    run: Path, ram: Path, has_folder: bool
) -> None:
    subprocess.run([sys.executable, "-c", KILLED, run], check=False)
    if not has_folder:
        shutil.rmtree(run)
    [in_ram] = ram.glob(f"{run.name}-*")
    assert (rm(run, "--dry-run"), tierkeep.latest_step(run if has_folder else in_ram)) == (0, 3)
    assert rm(run) == 0
    assert not run.exists() and not list(ram.glob("run-*"))
    assert rm(run) == 3


def test_rm_deletes_neither_a_run_in_use_nor_the_users_files(run: Path, ram: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"n": 1}).wait("disk")
        assert (rm(run, "--force"), rm(next(ram.glob("run-*")))) == (5, 1)
    assert tierkeep.load(run) == {"n": 1}
    (run / "notes.txt").touch()
    assert rm(run) == 0
    assert [file.name for file in run.iterdir()] == ["notes.txt"]


@pytest.mark.slow
def test_job_that_starts_during_rm_waits_and_begins_at_step_0(run: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED, run], check=False)
    for step in range(10, 2000):
        (run / f"{step:020}").mkdir()
    with subprocess.Popen([COMMAND, "rm", run]) as removal:
        while removal.poll() is None and len(list(run.glob("0*"))) > 1990:
            time.sleep(0.001)
        with tierkeep.Checkpointer(run) as ckpt:
            assert ckpt.restore({"n": 0}) is None
            ckpt.save(1, {"n": 1}).wait("disk")
    assert (removal.returncode, tierkeep.load(run)) == (0, {"n": 1})


def test_remove_reports_what_it_has_left(run: Path) -> None:
    for path in (run, run / "eval"):
        with tierkeep.Checkpointer(path) as ckpt:
            ckpt.save(1, {"n": 1}).wait("disk")
            with pytest.raises(tierkeep.FencedError):
                tierkeep.remove(path)
    with pytest.raises(tierkeep.InvalidError, match="only for a run in a bucket"):
        tierkeep.remove(run, disk=run.parent)
    removed = tierkeep.remove(run)
    assert (removed.steps, removed.left) == ([1], [f"{run}/eval/"])
    assert (tierkeep.latest_step(run), tierkeep.latest_step(run / "eval")) == (None, 1)


@pytest.mark.parametrize(("flags", "code"), [((), 1), (("--yes",), 0)])
def test_rm_of_a_folder_asks_on_a_terminal(run: Path, flags: tuple[str, ...], code: int) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"n": 1})
    ours, theirs = os.openpty()
    os.write(ours, b"n\n")
    done = subprocess.run([COMMAND, "rm", run, *flags], stdin=theirs, stderr=theirs, check=False)
    os.close(ours)
    os.close(theirs)
    assert (done.returncode, run.exists()) == (code, bool(code))


def test_rehearsed_script_cannot_remove_the_real_run(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("_TIERKEEP_REHEARSAL", "{}")
    with pytest.raises(tierkeep.InvalidError, match="tierkeep rehearse"):
        tierkeep.remove(run)
