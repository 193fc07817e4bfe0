"""`every="auto"` from Python. The core's tests have the intervals and several nodes."""

from __future__ import annotations

import itertools
import logging
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
from polling import until, until_idle
from processes import ended, python

import tierkeep

STATE = {"weights": b"1234"}
#: After the first step, the schedule itself sends nothing to disk or to the bucket.
AUTO = {"every": "auto", "disk_bytes_per_day_max": 1, "object_bytes_per_day_max": 1}


def on_disk(run) -> list[int]:
    return sorted(int(seal.parts[-3]) for seal in run.glob("*/*/CHECKPOINT.json"))


def test_auto_keeps_multiples_and_best_steps_and_logs_its_choice(run, caplog):
    caplog.set_level(logging.INFO, "tierkeep")
    losses = {33: 2.0, 66: 1.0, 99: 3.0}
    best = {"keep_best": 1, "metric": "loss", "mode": "min"}
    with tierkeep.Checkpointer(run, **AUTO, **best, keep_every=70, keep_last=1) as ckpt:
        for step in range(1, 211):
            ckpt.step(step, STATE, metrics={"loss": losses.get(step)})
    assert on_disk(run) == [66, 70, 140, 210] and ckpt.counters()["disk_sealed"] <= 7
    # The line is repeated if a later measurement changes an interval.
    line, *_ = [text for text in caplog.messages if "saving to RAM every" in text]
    assert "limited by disk_bytes_per_day_max" in line and "because a save costs" in line
    [warning] = [text for text in caplog.messages if "% of the training time" in text]
    assert "raise disk_bytes_per_day_max" in warning


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["ram", pytest.param("agent", marks=pytest.mark.slow)])
def test_saving_a_step_that_auto_has_saved_sends_it_to_all_tiers(tmp_path, owner, request):
    request.getfixturevalue(owner)
    with tierkeep.Checkpointer(f"file://{tmp_path}/bucket/run", disk=tmp_path, **AUTO) as ckpt:
        ckpt.step(1, STATE).wait("object")
        steps = itertools.count(2)
        while not (save := ckpt.step(next(steps), STATE)):
            time.sleep(0.001)
        with pytest.raises(tierkeep.InvalidError, match='every="auto" leaves it out'):
            save.wait("disk")
        ckpt.save(save.step, STATE).wait("object")
    assert on_disk(tmp_path / "run") == on_disk(tmp_path / "bucket/run") == [1, save.step]


def test_ranks_without_a_disk_upload_their_newest_step_when_they_close(ram, tmp_path):
    url, barrier = f"file://{tmp_path}/run", Barrier(2, timeout=60)

    def train(rank: int) -> int:
        with tierkeep.Checkpointer(
            url, rank=rank, world_size=2, attempt_id="a" * 32, **AUTO
        ) as ckpt:
            ckpt.restore(dict(STATE))
            ckpt.step(1, STATE).wait("object")
            steps = itertools.count(2)
            while not (save := ckpt.step(next(steps), STATE)):
                time.sleep(0.001 * rank)
                barrier.wait()
            assert not save.is_due_for_object
            barrier.wait()
        return save.step

    with ThreadPoolExecutor(2) as pool:
        [last] = set(pool.map(train, range(2)))
    assert on_disk(tmp_path / "run") == [1, last]


@pytest.mark.slow
def test_resumed_step_goes_to_all_tiers_whatever_its_plan_was(ram, tmp_path):
    """So the timers of all tiers can count from that step."""
    url = f"file://{tmp_path}/bucket/run"
    script = f"""
        import itertools, os, time, tierkeep
        ckpt = tierkeep.Checkpointer({url!r}, disk={str(tmp_path)!r}, **{AUTO})
        ckpt.step(1, {STATE}).wait("object")
        steps = itertools.count(2)
        while not ckpt.step(next(steps), {STATE}):
            time.sleep(0.001)
        os._exit(0)
    """
    assert ended(python(script))[0] == 0 and on_disk(tmp_path / "run") == [1]
    with tierkeep.Checkpointer(url, disk=tmp_path, **AUTO) as ckpt:
        step = ckpt.restore(dict(STATE)).step
        until_idle(ckpt)
        assert on_disk(tmp_path / "bucket/run") == [1, step]


def test_new_node_logs_the_failures_that_the_bucket_knows(ram, tmp_path, caplog):
    caplog.set_level(logging.INFO, "tierkeep")
    url = f"file://{tmp_path}/bucket/run"
    with pytest.raises(KeyError), tierkeep.Checkpointer(url, disk=tmp_path / "a", **AUTO) as ckpt:
        ckpt.step(1, STATE).wait("object")
        until(lambda: any(tmp_path.glob("bucket/run/_timeline/*.json")), "the timeline's timer")
        raise KeyError
    with tierkeep.Checkpointer(url, disk=tmp_path / "b", ram_dir=ram / "b", **AUTO) as ckpt:
        steps = itertools.count(ckpt.restore(dict(STATE)).step + 1)
        while "this run had 1 in" not in caplog.text:
            ckpt.step(next(steps), STATE)
            time.sleep(0.01)


def test_auto_from_the_environment_saves_the_step_after_sigterm(run, monkeypatch):
    monkeypatch.setenv("TIERKEEP_EVERY", "auto")
    with tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 100):
            if step == 7:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, STATE)
            if ckpt.stop_requested():
                break
    assert on_disk(run)[-1] == step == 7 and "every='auto'" in repr(ckpt)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"disk_every": 10}, "remove disk_every"),
        ({"every_minutes": 1}, "remove every_minutes"),
        ({"disk_bytes_per_day_max": 0}, "at least 1"),
        ({"object_bytes_per_day_max": "much"}, "must be a size"),
        ({"every": 10}, 'limits only every="auto"'),
    ],
)
def test_settings_that_contradict_auto_are_refused(run, options, message):
    with pytest.raises(tierkeep.InvalidError, match=message):
        tierkeep.Checkpointer(run, **AUTO | options)
