"""Schedules that leave out a step which the script wants to keep: it is kept, or that is told."""

import json
import math
import random
import subprocess

import numpy as np
import pytest
import torch
from agents import COMMAND
from polling import until
from seeds import SEED

import tierkeep
from tierkeep._run import _schedule

BEST = {"keep_best": 1, "metric": "val loss", "mode": "min"}


def durable(run):
    return [info.step for info in tierkeep.steps(run, ram_dir="/nowhere") if info.complete]


def train(ckpt, total, metrics=lambda step: None):
    for step in range(1, total + 1):
        ckpt.step(step, {"n": step}, metrics=metrics(step))


def test_steps_to_keep_forever_are_saved_regardless_of_the_time_interval(run):
    with tierkeep.Checkpointer(run, every=10, every_minutes=60, keep_every=100) as ckpt:
        train(ckpt, 350)
    assert durable(run) == [100, 200, 300, 350]


def test_steps_to_keep_forever_are_saved_although_the_save_interval_skips_them(run):
    with tierkeep.Checkpointer(run, every=30, keep_every=100, keep_last=1) as ckpt:
        train(ckpt, 330)
    assert durable(run) == [100, 200, 300, 330]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(12))
def test_step_keeps_the_best_evaluations_whatever_the_schedule(run, caplog, seed):
    pick = random.Random(seed)
    every, period = [(5, 7), (100, 3), ("auto", 4), ("auto", 1)][seed % 4]
    count, mode, restart = pick.choice([1, 2]), pick.choice(["min", "max"]), pick.randrange(2, 4)
    steps = range(period, 31, period)
    values = dict(zip(steps, pick.sample(range(100), len(steps)), strict=True))
    values[pick.choice(steps)] = math.nan
    options = {"every": every, "keep_last": 1, **BEST, "keep_best": count, "mode": mode}
    for last in (restart * period, 31):
        with tierkeep.Checkpointer(run, **options) as ckpt:
            found = ckpt.restore({"n": 0})
            for step in range(found.step + 1 if found else 1, last + 1):
                ckpt.step(step, {"n": step}, metrics={"val loss": values.get(step)})
            ckpt.save(last, {"n": last})
    finite = (step for step in values if not math.isnan(values[step]))
    best = sorted(finite, key=values.get, reverse=mode == "max")[:count]
    assert durable(run) == sorted({*best, 31}) and "keep_best" not in caplog.text


def test_step_once_in_an_epoch_keeps_the_best_epoch(run):
    with tierkeep.Checkpointer(run, every=500, keep_last=1, **BEST) as ckpt:
        for step in range(100, 1001, 100):
            ckpt.step(step, {"n": step}, metrics={"val loss": abs(step - 300)})
    assert durable(run) == [300, 1000]


def test_repeated_metric_saves_only_the_step_that_was_evaluated(run):
    with tierkeep.Checkpointer(run, every=100, keep_last=9, **BEST) as ckpt:
        losses = {step: abs(step // 7 - 2.0) if step >= 7 else None for step in range(1, 31)}
        saved = [n for n in losses if ckpt.step(n, {"n": n}, metrics={"val loss": losses[n]})]
    assert saved == [7, 14]


def test_metric_that_always_improves_warns_instead_of_slowing_the_job(run, caplog, monkeypatch):
    monkeypatch.setattr(_schedule, "_BEST_SECONDS", -math.inf)
    with tierkeep.Checkpointer(run, every="auto", **BEST) as ckpt:
        train(ckpt, 100, lambda step: {"val loss": -step})
    assert ckpt.counters()["saves"] < 100 and caplog.text.count("keep_best cannot keep it") == 1


@pytest.mark.parametrize(("evaluates_every", "warning_count"), [(7, 1), (10, 0), (1, 0)])
def test_several_ranks_warn_once_of_an_unsaved_evaluation(
    run, caplog, evaluates_every, warning_count
):
    with tierkeep.Checkpointer(run, every=5, rank=0, world_size=2, ranks=[0], **BEST) as ckpt:
        train(ckpt, 30, lambda step: {"val loss": None if step % evaluates_every else 1 / step})
    assert caplog.text.count("keep_best cannot keep it") == warning_count


def test_keep_best_without_any_metric_warns(run, caplog):
    with tierkeep.Checkpointer(run, **BEST) as ckpt:
        train(ckpt, 2)
    assert "no save had the metric 'val loss'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("total", [230, 234])
@pytest.mark.parametrize("tiers", ["disk", "bucket", "both"])
def test_save_after_the_training_loop_reaches_both_disk_and_bucket(run, caplog, tiers, total):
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


@pytest.mark.parametrize("ranks", [1, 2])
def test_last_step_reaches_the_bucket_although_rank_0_closes_last(run, ranks):
    how = {"disk": run.with_name("nvme"), "disk_every": 100, "world_size": ranks}
    job = [tierkeep.Checkpointer(f"file://{run}", rank=rank, **how) for rank in range(ranks)]
    for ckpt in job:
        ckpt.step(1, {"n": 1})
    for ckpt in reversed(job):
        ckpt.close(30)
    assert durable(f"file://{run}") == [1]


def test_ls_shows_why_each_step_is_kept(run):
    with tierkeep.Checkpointer(run, disk_every=10, keep_last=1, keep_every=4, **BEST) as ckpt:
        train(ckpt, 9, lambda step: {"val loss": max(1, 4 - step)})
        ckpt.pin(9)
    listed = json.loads(subprocess.check_output([COMMAND, "ls", run, "--json"]))["steps"]
    assert {step["step"]: step["kept_for"] for step in listed} == {
        3: ["keep_best"],
        4: ["keep_every"],
        8: ["keep_every"],
        9: ["keep_last", "pin"],
    }
    assert "keep_last, pin" in subprocess.check_output([COMMAND, "ls", run], text=True)


@pytest.mark.usefixtures("two_slots")  # With a third, step 130 may overtake step 100.
def test_last_step_reaches_disk_on_close_if_buffers_are_files_instead_of_dev_shm(run):
    (run / "_memory").mkdir(parents=True)  # As a start with too small a /dev/shm leaves it.
    with tierkeep.Checkpointer(run, every=10, disk_every=100) as ckpt:
        train(ckpt, 130)
    assert not (run / "_memory").exists()
    assert durable(run) == [100, 130]


def test_gc_command_suggested_on_a_full_disk_keeps_long_term_checkpoints(run):
    with tierkeep.Checkpointer(run, keep_last=5, keep_every=4, **BEST) as ckpt:
        train(ckpt, 10, lambda step: {"val loss": abs(step - 3)})
    subprocess.run([COMMAND, "gc", run, "--keep-last", "1"], check=True)
    assert durable(run) == [3, 4, 8, 10]
    for flags, left in [(["--keep-every=0"], [3, 10]), (["--keep-best=0"], [10])]:
        subprocess.run([COMMAND, "gc", run, "--keep-last", "1", *flags], check=True)
        assert durable(run) == left


def test_restart_with_a_misspelt_metric_keeps_the_best_step(run):
    with tierkeep.Checkpointer(run, **BEST) as ckpt:
        train(ckpt, 10, lambda step: {"val loss": abs(step - 3)})
    with tierkeep.Checkpointer(run, **(BEST | {"metric": "val los"})) as ckpt:
        for step in range(ckpt.restore({"n": 0}).step + 1, 15):
            ckpt.save(step, {"n": step}, metrics={"val loss": step}).wait("disk")
    assert durable(run)[0] == 3 and [step for step in durable(run) if step > 10] == [13, 14]


def test_restart_with_the_other_mode_keeps_the_best_step(run):
    with tierkeep.Checkpointer(run, **BEST) as ckpt:
        train(ckpt, 10, lambda step: {"val loss": abs(step - 3)})
    with tierkeep.Checkpointer(run, **(BEST | {"mode": "max"})) as ckpt:
        for step in range(ckpt.restore({"n": 0}).step + 1, 16):
            ckpt.save(step, {"n": step}, metrics={"val loss": 100 - step}).wait("disk")
    assert durable(run)[0] == 3 and [step for step in durable(run) if step > 10] == [11, 14, 15]


@pytest.mark.slow
@pytest.mark.parametrize("change", [0, 1])
def test_save_of_the_resumed_step_replaces_it_only_if_it_has_changed(run, change):
    state = {"w": np.arange(1_200_000.0).reshape(1000, -1).T, "counts": np.arange(3)}
    for _ in range(2):
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore(state)
            state["w"][-1, -1] += change
            ckpt.save(1, state)
    assert len(tierkeep.steps(run)) == 1 + change
    assert np.array_equal(tierkeep.load(run)["w"], state["w"])


def test_finished_job_that_starts_again_gets_no_warning_about_its_metric(run, caplog):
    state = {"w": np.zeros(4)}
    for metrics in [{"val loss": 1.0}, None]:
        with tierkeep.Checkpointer(run, **BEST) as ckpt:
            ckpt.restore(state)
            ckpt.save(1, state, metrics=metrics)
            if metrics:
                ckpt.save(1, state, metrics={"accuracy": 1.0})
    assert "keep_best" not in caplog.text


@pytest.mark.slow
def test_start_uploads_an_old_kept_step_behind_many_that_the_bucket_has(ram, tmp_path):
    url, state = f"file://{tmp_path}/bucket/gpt", {"w": np.zeros(4)}
    options = {"disk": tmp_path / "disk", "keep_every": 1, "object_keep_every": 1}
    with tierkeep.Checkpointer(url, **options) as ckpt:
        for step in range(1, 36):
            ckpt.save(step, state).wait("object")
    first = tmp_path / f"bucket/gpt/{1:020}"
    first.rename(tmp_path / "lost")
    with tierkeep.Checkpointer(url, **options) as ckpt:
        ckpt.restore(state)
        ckpt.save(36, state).wait("object")
    assert list(first.glob("*/CHECKPOINT.json"))


@pytest.mark.slow
@pytest.mark.parametrize("lacks", ["CHECKPOINT.json", "*.json"])
def test_start_finishes_the_interrupted_uploads_of_old_kept_steps(ram, tmp_path, lacks):
    url, state = f"file://{tmp_path}/bucket/gpt", {"w": np.zeros(4)}
    options = {"disk": tmp_path / "disk", "keep_every": 1, "object_keep_every": 3, **BEST}
    with tierkeep.Checkpointer(url, **options) as ckpt:
        for step in range(1, 19):
            ckpt.save(step, state, metrics={"val loss": step}).wait("object")
            if step == 4:
                ckpt.pin(4)
    best_multiple_and_pinned = [tmp_path / f"bucket/gpt/{step:020}" for step in (1, 3, 4)]
    for folder in best_multiple_and_pinned:
        assert [file.unlink() for file in list(folder.glob(f"*/{lacks}"))]
    with tierkeep.Checkpointer(url, **options) as ckpt:
        ckpt.restore(state)
    assert [len(list(it.glob("*/CHECKPOINT.json"))) for it in best_multiple_and_pinned] == [1, 1, 1]


def test_nan_weights_give_one_warning_whose_rollback_advice_works(run, caplog):
    with tierkeep.Checkpointer(run, disk_every=10) as ckpt:
        for step in range(1, 41):
            ckpt.step(step, {"w": np.full(4, float(step) if step < 18 else np.nan)})
    [warning] = caplog.messages
    assert "restore(state, rollback_to=17)" in warning
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore({"w": np.zeros(4)}, rollback_to=17).state["w"][0] == 17


def test_slow_bucket_gets_the_final_save_as_well_as_all_long_term_checkpoints(run, caplog):
    how = {"object_keep_every": 2, "object_keep_last": 1, "object_bytes_per_second_max": "4MiB"}
    with tierkeep.Checkpointer(f"file://{run}", disk=run.with_name("nvme"), **how) as ckpt:
        for step in range(1, 11):
            ckpt.step(step, {"w": np.full(100_000, step)})
        ckpt.save(11, {"w": np.full(100_000, 11)})
    assert durable(f"file://{run}") == [2, 4, 6, 8, 10, 11]
    assert not caplog.messages


def test_script_can_wait_for_the_upload_of_a_best_step_outside_the_upload_interval(run, caplog):
    with tierkeep.Checkpointer(f"file://{run}", object_every=10, **BEST) as ckpt:
        ckpt.save(3, {"n": 3}, metrics={"val loss": 1}).wait("object", 60)
        assert durable(f"file://{run}") == [3]
    assert not caplog.messages


def test_agent_uploads_the_final_save_of_a_diskless_job(run, agent):
    with tierkeep.Checkpointer(f"file://{run}", object_every=10) as ckpt:
        train(ckpt, 3)
        ckpt.save(3, {"n": 3})
    until(lambda: durable(f"file://{run}") == [3], "the agent's upload")


@pytest.mark.filterwarnings("error::UserWarning")
def test_loss_that_requires_grad_is_accepted_as_a_metric_without_warning(run):
    loss = torch.tensor(0.25, requires_grad=True) * 2
    torch.set_warn_always(True)
    try:
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.save(1, {"w": torch.ones(2)}, metrics={"loss": loss})
    finally:
        torch.set_warn_always(False)
    assert [info.metrics for info in tierkeep.steps(run)] == [{"loss": 0.5}]


@pytest.mark.parametrize("in_bucket", [False, True])
def test_newest_step_with_each_tag_is_kept_through_restarts(run, in_bucket):
    draw, newest, step = random.Random(SEED), {}, 0
    place = f"file://{run}" if in_bucket else run
    keeps = {"object_keep_last": 1} if in_bucket else {"keep_last": 1, "disk_every": 1000}
    for _ in range(3):
        with tierkeep.Checkpointer(place, **keeps) as ckpt:
            ckpt.restore({"n": 0})
            for _ in range(6):
                step += 1
                tags = draw.sample(["best", "epoch", "ema"], draw.choice([0, 0, 1, 2]))
                if draw.random() < 0.5:  # The tags follow an evaluation.
                    ckpt.save(step, {"n": step})
                ckpt.save(step, {"n": step}, tags=tags)
                newest |= dict.fromkeys(tags, step)
        assert durable(place) == sorted({*newest.values(), step})
    subprocess.run([COMMAND, "gc", place, "--keep-last", "1"], check=True, capture_output=True)
    assert durable(place) == sorted({*newest.values(), step})
