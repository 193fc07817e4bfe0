"""The flags of `tierkeep run` for the schedule and for retention."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from agents import COMMAND
from repository import ROOT

import tierkeep

LOOP = """
import json, sys, tierkeep
with tierkeep.Checkpointer(sys.argv[1], **json.loads(sys.argv[2])) as ckpt:
    for step in ckpt.loop({"n": 0}, 12):
        pass
"""


def tierkeep_run(*words: object, code: int = 0, **variables: str) -> str:
    done = subprocess.run(
        [COMMAND, "run", *map(str, words)],
        capture_output=True, text=True, env=os.environ | variables,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def loop(run: object, arguments: str = "{}") -> list[object]:
    return ["--", sys.executable, "-c", LOOP, run, arguments]


def stored(run: Path | str) -> list[int]:
    return [info.step for info in tierkeep.steps(run) if info.complete]


@pytest.fixture
def url(ram: Path, tmp_path: Path) -> str:
    return f"file://{tmp_path}/gpt"


@pytest.mark.slow
def test_flags_replace_variables_in_a_loop(run: Path) -> None:
    flags = ["--every=2", "--keep-last=1", "--keep-every=4"]
    log = tierkeep_run(run, *flags, *loop(run), TIERKEEP_KEEP_EVERY="6", TIERKEEP_EVERY="auto")
    assert stored(run) == [4, 8, 12] and "no effect" not in log


@pytest.mark.slow
def test_retention_flags_apply_to_a_bucket_without_a_disk(url: str) -> None:
    flags = ["--every=1", "--keep-last=1", "--keep-every=5"]
    tierkeep_run(url, *flags, *loop(url), TIERKEEP_KEEP_LAST="9")
    assert stored(url) == [5, 10, 12]


@pytest.mark.slow
def test_argument_of_the_script_wins_with_a_warning(run: Path) -> None:
    arguments = '{"every": 3, "keep_every": 3}'
    log = tierkeep_run(run, "--every=2", "--keep-every=3", *loop(run, arguments))
    assert stored(run) == [3, 6, 9, 12]
    assert "--every 2 has no effect" in log and "--keep-every" not in log


@pytest.mark.slow
@pytest.mark.parametrize("is_bucket", [False, True])
def test_flags_apply_to_the_steps_of_a_folder(run: Path, url: str, is_bucket: bool) -> None:
    out = run.with_name("out")
    target = url if is_bucket else run
    flags = ["--folder", out, "--steps=step-{step}", "--done=DONE"]
    once = ["--keep-last=1", "--keep-every=2"]
    for step in (2, 3, 5):
        script = f"mkdir {out}/step-{step}; cd {out}/step-{step}; echo 1 > w; touch DONE"
        tierkeep_run(target, *flags, *(once if step == 2 else ()), "--", "sh", "-c", script)
    assert stored(target) == [2, 5]


@pytest.mark.slow
def test_flags_reach_an_attached_trainer(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = ROOT / "examples/any-trainer/tiny.py"
    flags = ["--every=2", "--keep-last=1", "--keep-every=4"]
    monkeypatch.chdir(run.parent)
    log = tierkeep_run(run, *flags, "--", sys.executable, script, 10)
    assert stored(run) == [4, 8, 10] and "no effect" not in log


def test_each_flag_sets_its_variable(url: str, tmp_path: Path) -> None:
    values = {
        "every": 5, "every-minutes": 0.5, "keep-last": 4, "keep-every": 100, "keep-best": 2,
        "metric": "loss", "mode": "min", "disk-every": 10, "object-every": 20,
        "object-every-minutes": 7, "object-keep-last": 6, "object-keep-every": 200,
        "object-keep-hours": 8, "allow-pickle": "a:B,c.d:E",
    }  # fmt: skip
    flags = [f"--{name}={value}" for name, value in values.items()]
    flags += ["--apply-changes", f"--disk={tmp_path}/disk"]
    lines = tierkeep_run(url, *flags, "--", "env", code=1).splitlines()
    for name, value in {**values, "apply-changes": 1}.items():
        assert f"TIERKEEP_{name.upper().replace('-', '_')}={value}" in lines


@pytest.mark.parametrize(
    ("is_bucket", "flags", "message"),
    [
        (False, "--every=0", "at least 1"),
        (False, "--every=often", "auto"),
        (False, "--every-minutes=nan", "number of minutes"),
        (False, "--keep-last=0", "at least 1"),
        (False, "--every=5 --folder=out", "trainer decides when to save"),
        (False, "--apply-changes --folder=out", "cannot be used with"),
        (False, "--allow-pickle=a.B", "module:Name"),
        (False, "--every=auto --every-minutes=5", "--every-minutes"),
        (False, "--every=auto --disk-every=5", "--disk-every"),
        (False, "--keep-best=2 --mode=min", "--metric"),
        (False, "--keep-best=101 --mode=min --metric=loss", "at most 100"),
        (False, "--mode=min", "--keep-best"),
        (False, "--keep-hours=2", "only for a run in a bucket"),
        (False, "--object-every=2", "only for a run in a bucket"),
        (True, "--disk-every=2", "--disk"),
        (True, "--disk=d --disk-every=2 --object-every=3", "multiple of"),
    ],
)
def test_bad_flag_is_refused_before_the_command_starts(
    run: Path, url: str, is_bucket: bool, flags: str, message: str
) -> None:
    started = run.with_name("started")
    log = tierkeep_run(url if is_bucket else run, *flags.split(), "--", "touch", started, code=2)
    assert message in log and not started.exists()


@pytest.mark.slow
def test_disk_that_the_script_does_not_use_gets_a_warning(run: Path, url: str) -> None:
    log = tierkeep_run(url, f"--disk={run}", *loop(url))
    assert f"--disk {run} has no effect" in log
