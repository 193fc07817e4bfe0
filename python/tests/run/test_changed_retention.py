"""Starts that leave out a retention setting, or change it."""

import random
import re
import shutil
import subprocess

import pytest
from agents import COMMAND
from polling import until, until_idle
from seeds import SEED

import tierkeep

#: The values that a start may give. One period of `object_keep_hours` covers a whole test.
CHOICES = {
    "keep_last": [1, 2, 4, 6],
    "keep_every": [0, 3, 4],
    "keep_best": [0, 1, 2],
    "object_keep_last": [1, 5],
    "object_keep_every": [0, 5],
    "object_keep_hours": [0, 10**6],
}


def stored(run):
    """The steps that are sealed in a folder."""
    return {int(seal.parts[-3]) for seal in run.glob("0*/*/CHECKPOINT.json")}


def command(*words):
    return subprocess.check_output([COMMAND, *words], text=True)


def loss(step):
    return step * 37 % 101


def kept(steps, settings, is_bucket):
    """The model: which of a tier's `steps` stay, if `settings` has the last value of each."""

    def value(name, default=0):
        general = settings.get(name, default)
        return settings.get(f"object_{name}", general) if is_bucket else general

    steps = sorted(steps)
    return {
        *steps[-value("keep_last", 3 if is_bucket else 2) :],
        *(step for step in steps if value("keep_every") and step % value("keep_every") == 0),
        *sorted(steps, key=loss)[: value("keep_best")],
        *(steps[:1] if value("keep_hours") else []),
    }


def draw(pick, has_bucket):
    names = [name for name in CHOICES if has_bucket or not name.startswith("object_")]
    given = {name: pick.choice(CHOICES[name]) for name in names if pick.random() < 0.2}
    return given | ({"metric": "loss", "mode": "min"} if given.get("keep_best") else {})


def train(run, count, has_agent=False, **options):
    """Saves `count` more steps. Returns them."""
    with tierkeep.Checkpointer(run, **options) as ckpt:
        found = ckpt.restore({"n": 0})
        first = found.step + 1 if found else 1
        for step in range(first, first + count):
            ckpt.save(step, {"n": step}, metrics={"loss": loss(step)})
            ckpt.wait_all()
        if not has_agent:
            until_idle(ckpt)
    return set(range(first, first + count))


def check(folder, had, settings, is_bucket):
    """A start may also copy older steps to a tier, so those that it has now count too."""

    def is_as_modelled():
        steps = stored(folder)
        return steps == kept(had | steps, settings, is_bucket)

    until(is_as_modelled, f"{folder} to keep {kept(had, settings, is_bucket)} by {settings}")


@pytest.mark.parametrize("has_agent", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 2))])
def test_only_an_explicit_change_deletes_kept_steps(
    run, ram, seed, has_agent, monkeypatch, request
):
    """The run begins in a folder, and gets a bucket. It then moves to new machines, with and
    without a disk, which know it only from the bucket.
    """
    if has_agent:
        request.getfixturevalue("agent")
    pick, bucket = random.Random(SEED + seed), run.parent / "bucket" / run.name
    url, disk, settings = None, run, {}
    for start in range(10):
        if start == seed:
            url = f"file://{bucket}"
        elif url and not has_agent and pick.random() < 0.4:
            disk = pick.choice([None, run.parent / f"disk{start}" / run.name])
            monkeypatch.setenv("TIERKEEP_RAM_DIR", str(ram / f"machine{start}"))
        given = draw(pick, has_bucket=bool(url))
        settings |= given
        before = {tier: stored(tier) for tier in (disk, url and bucket) if tier}
        with monkeypatch.context() as patch:
            for name in list(given) if pick.random() < 0.5 else ():
                patch.setenv(f"TIERKEEP_{name.upper()}", str(given.pop(name)))
            root = disk.parent if url and disk else None
            saved = train(url or run, pick.randrange(2, 7), has_agent, disk=root, **given)
        for tier, steps in before.items():
            check(tier, steps | saved, settings, tier == bucket)


def test_start_saves_the_steps_that_its_inherited_settings_keep(run):
    train(run, 1, keep_last=1, keep_every=7, keep_best=1, metric="loss", mode="min")
    with tierkeep.Checkpointer(run, every=1, every_minutes=60) as ckpt:
        ckpt.restore({"n": 0})
        for step in range(2, 15):
            ckpt.step(step, {"n": step}, metrics={"loss": 0 if step == 10 else None})
    assert stored(run) == {7, 10, 14}


SETTINGS = {
    "keep_every": ({"keep_every": 5}, 5),
    "keep_hours": ({"object_keep_hours": 10**6}, 1),
    "keep_best": ({"keep_best": 1, "metric": "loss", "mode": "min"}, 3),
}


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("reason", SETTINGS)
@pytest.mark.parametrize("starts", [1, 70])
def test_commands_follow_the_setting_of_an_earlier_start(run, reason, starts):
    """After 64 starts, the record of the only start with the setting is pruned."""
    options, step = SETTINGS[reason]
    url = f"file://{run}"
    train(url, step, keep_last=1)
    train(url, 0, **options)
    for _ in range(starts):
        train(url, 0)
    assert (run / "attempts/00000002.json").exists() == (starts == 1)
    last = max(train(url, 3))
    assert re.search(rf"^\W*{step} .*{reason}", command("ls", url), re.MULTILINE)
    command("gc", url, "--keep-last=1")
    assert stored(run) == {step, last}
    command("gc", url, "--keep-last=1", f"--{reason.replace('_', '-')}=0")
    assert stored(run) == {last}


def test_start_without_the_setting_uploads_kept_steps(run, tmp_path):
    url, options = f"file://{run}", {"disk": tmp_path / "disk", "object_keep_last": 1}
    train(url, 7, keep_last=9, object_keep_every=2, **options)
    for folder in run.glob("0*"):
        shutil.rmtree(folder)
    train(url, 3, object_every=5, **options)
    assert stored(run) == {2, 4, 6, 8, 10}


def test_run_that_starts_after_a_removal_inherits_nothing(run):
    url = f"file://{run}"
    train(url, 4, keep_every=1)
    command("rm", url, "--yes")
    train(url, 5)
    assert stored(run) == {3, 4, 5}
