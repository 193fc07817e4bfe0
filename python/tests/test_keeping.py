"""Schedules that leave out a step which the script wants to keep: it is kept, or that is told."""

import re
import shlex
import subprocess
import time

import numpy as np
import pytest
import torch
from agents import COMMAND

import tierkeep

BEST = {"keep_best": 1, "metric": "val loss", "mode": "min"}


def durable(run):
    return [info.step for info in tierkeep.steps(run, ram_dir="/nowhere") if info.complete]


def train(ckpt, total, metrics=lambda step: None):
    for step in range(1, total + 1):
        ckpt.step(step, {"n": step}, metrics=metrics(step))


def test_steps_that_stay_for_ever_do_not_wait_for_the_clock(run):
    with tierkeep.Checkpointer(run, every=10, every_minutes=60, keep_every=100) as ckpt:
        train(ckpt, 350)
    assert durable(run) == [100, 200, 300]


@pytest.mark.parametrize(("keep_every", "told"), [(100, 1), (90, 0), (1, 0)])
def test_a_keep_every_that_the_saves_miss_is_told_at_the_first_step(run, caplog, keep_every, told):
    with tierkeep.Checkpointer(run, every=30, keep_every=keep_every) as ckpt:
        train(ckpt, 2)
        assert caplog.text.count("keeps only the multiples of") == told


@pytest.mark.parametrize(("evaluates_every", "told"), [(7, 1), (10, 0), (1, 0)])
def test_an_evaluation_between_two_saves_is_told_once(run, caplog, evaluates_every, told):
    with tierkeep.Checkpointer(run, every=5, **BEST) as ckpt:
        train(ckpt, 30, lambda step: {"val loss": None if step % evaluates_every else 1.0})
    assert caplog.text.count("keep_best cannot keep it") == told


@pytest.mark.parametrize("total", [230, 234])
@pytest.mark.parametrize("tiers", ["disk", "bucket", "both"])
def test_a_save_after_the_loop_reaches_every_tier(run, caplog, tiers, total):
    place, how = {
        "disk": (run, {"disk_every": 100}),
        "bucket": (f"file://{run}", {"object_every": 100}),
        "both": (f"file://{run}", {"object_every": 100, "disk": run.with_name("nvme")}),
    }[tiers]
    with tierkeep.Checkpointer(place, every=10, **how) as ckpt:
        train(ckpt, total)
        ckpt.save(total, {"n": total}).wait("disk" if tiers == "both" else "ram")
    assert durable(place)[-1] == total
    assert not caplog.messages


def test_a_last_step_that_is_only_in_memory_is_told_with_a_command_that_keeps_it(run, caplog):
    run = run.with_name("my run")
    with tierkeep.Checkpointer(run, every=10, disk_every=100) as ckpt:
        train(ckpt, 130)
    assert durable(run) == [100]
    [words] = re.findall(r"step 130, the last one, is only in memory.*`tierkeep (.*)`", caplog.text)
    subprocess.run([COMMAND, *shlex.split(words)], check=True)
    assert durable(run) == [100, 130]


def test_slots_on_disk_do_not_take_the_last_step_with_them(run):
    (run / "_memory").mkdir(parents=True)  # As a start with too small a /dev/shm leaves it.
    with tierkeep.Checkpointer(run, every=10, disk_every=100) as ckpt:
        train(ckpt, 130)
    assert not (run / "_memory").exists()
    assert durable(run) == [100, 130]


def test_the_gc_that_a_full_disk_suggests_keeps_what_should_stay(run):
    with tierkeep.Checkpointer(run, keep_last=5, keep_every=4, **BEST) as ckpt:
        train(ckpt, 10, lambda step: {"val loss": abs(step - 3)})
    subprocess.run([COMMAND, "gc", run, *shlex.split(ckpt._saver._keeping.gc_flags())], check=True)
    assert durable(run) == [3, 4, 8, 10]


def test_the_way_back_from_nan_works_and_is_the_only_warning(run, caplog):
    with tierkeep.Checkpointer(run, disk_every=10) as ckpt:
        for step in range(1, 41):
            ckpt.step(step, {"w": np.full(4, float(step) if step < 18 else np.nan)})
    [warning] = caplog.messages
    assert "restore(state, step=17, rollback=True)" in warning
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore({"w": np.zeros(4)}, step=17, rollback=True).state["w"][0] == 17


def test_a_save_after_the_loop_goes_to_a_slow_bucket_after_the_steps_that_stay(run, caplog):
    how = {"object_keep_every": 2, "object_keep_last": 1, "object_bytes_per_second_max": "4MiB"}
    with tierkeep.Checkpointer(f"file://{run}", disk=run.with_name("nvme"), **how) as ckpt:
        for step in range(1, 11):
            ckpt.step(step, {"w": np.full(100_000, step)})
        ckpt.save(11, {"w": np.full(100_000, 11)})
    assert durable(f"file://{run}") == [2, 4, 6, 8, 10, 11]
    assert not caplog.messages


def test_a_script_can_wait_until_the_bucket_has_a_best_step_off_its_schedule(run, caplog):
    with tierkeep.Checkpointer(f"file://{run}", object_every=10, **BEST) as ckpt:
        ckpt.save(3, {"n": 3}, metrics={"val loss": 1}).wait("object", 60)
        assert durable(f"file://{run}") == [3]
    assert not caplog.messages


def test_an_agent_takes_a_save_after_the_loop_to_a_bucket_without_a_disk(run, agent):
    with tierkeep.Checkpointer(f"file://{run}", object_every=10) as ckpt:
        train(ckpt, 3)
        ckpt.save(3, {"n": 3})
    end = time.monotonic() + 60
    while durable(f"file://{run}") != [3]:
        assert time.monotonic() < end
        time.sleep(0.05)


@pytest.mark.filterwarnings("error::UserWarning")
def test_a_loss_with_its_graph_is_a_metric_without_a_warning(run):
    loss = torch.tensor(0.25, requires_grad=True) * 2
    torch.set_warn_always(True)
    try:
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.save(1, {"w": torch.ones(2)}, metrics={"loss": loss})
    finally:
        torch.set_warn_always(False)
    assert [info.metrics for info in tierkeep.steps(run)] == [{"loss": 0.5}]
