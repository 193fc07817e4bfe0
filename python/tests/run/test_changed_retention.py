"""Starts that leave out a retention setting, or change it."""

import random
import re
import shutil
import subprocess

import pytest
from agents import COMMAND
from seeds import SEED

import tierkeep


def stored(run):
    return {info.step for info in tierkeep.steps(run, ram_dir="/nowhere") if info.complete}


def train(run, count, **options):
    """Saves `count` more steps, of which older ones have a better loss. Returns the last."""
    with tierkeep.Checkpointer(run, keep_last=1, **options) as ckpt:
        found = ckpt.restore({"n": 0})
        first = found.step if found else 0
        for step in range(first + 1, first + count + 1):
            ckpt.save(step, {"n": step}, metrics={"loss": step})
            ckpt.wait_all()
    return first + count


def command(*words):
    return subprocess.check_output([COMMAND, *words], text=True)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("place", ["disk", "bucket", "agent"])
def test_only_an_explicit_change_deletes_kept_steps(run, place, caplog, request):
    if place == "agent":
        request.getfixturevalue("agent")
    path = f"file://{run}" if place == "bucket" else run
    pick = random.Random(SEED)
    kept, last = set(), 0
    for every in [2, None, None, 3, None, *pick.choices([None, 2, 3, 4], k=4)]:
        caplog.clear()
        resumed, last = last, train(path, pick.randrange(4, 7), keep_every=every)
        before = kept
        if every:
            kept = {n for n in kept | {*range(resumed or 1, last + 1)} if n % every == 0}
        assert stored(path) == kept | {last}
        named = "".join(re.findall(r"will delete these steps from the \w+: ([^.]*)", caplog.text))
        assert named == ", ".join(map(str, sorted(before - kept)))


def test_lower_keep_best_names_the_steps_that_go(run, caplog):
    train(run, 5, keep_best=3, metric="loss", mode="min")
    train(run, 2, keep_best=1, metric="loss", mode="min")
    assert "from 3 to 1, so retention will delete these steps from the disk: 2, 3." in caplog.text
    assert stored(run) == {1, 7}


SETTINGS = {
    "keep_every": ({"keep_every": 2}, 2),
    "keep_hours": ({"object_keep_hours": 10**6}, 1),
    "keep_best": ({"keep_best": 1, "metric": "loss", "mode": "min"}, 1),
}


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("reason", SETTINGS)
@pytest.mark.parametrize("starts", [1, pytest.param(70, marks=pytest.mark.slow)])
def test_step_stays_if_a_start_other_than_its_own_has_kept_it(run, reason, starts):
    """After 64 starts, the record of the only start with the setting is pruned."""
    options, step = SETTINGS[reason]
    url = f"file://{run}"
    train(url, step)
    train(url, 0, **options)
    for _ in range(starts):
        train(url, 0)
    assert (run / "attempts/00000002.json").exists() == (starts == 1)
    last = train(url, 3)
    assert stored(url) == {step, last}
    assert re.search(rf"^\W*{step} .*{reason}", command("ls", url), re.MULTILINE)
    printed = command("gc", url, "--keep-last=1", "--keep-best=0")
    assert f"deleted step {step} " in printed
    assert ("keep_every had kept it" in printed) == (reason == "keep_every")
    assert stored(url) == {last}


def test_start_without_the_setting_uploads_kept_steps(run, tmp_path):
    url, options = f"file://{run}", {"disk": tmp_path / "disk", "object_keep_last": 1}
    with tierkeep.Checkpointer(url, keep_last=9, object_keep_every=2, **options) as ckpt:
        for step in range(1, 8):
            ckpt.save(step, {"n": step}).wait("object")
    for folder in run.glob("0*"):
        shutil.rmtree(folder)
    last = train(url, 3, object_every=5, **options)
    assert stored(run) == {2, 4, 6, last}
