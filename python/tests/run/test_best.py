"""A good step is never lost to a bad one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from polling import until_idle

import tierkeep

CLI = os.path.join(os.path.dirname(sys.executable), "tierkeep")


def ls(run: Path, *words: str) -> str:
    done = subprocess.run([CLI, "ls", str(run), *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_checkpoint_listing_includes_metrics_and_tags(run: Path) -> None:
    with tierkeep.Checkpointer(run, keep_last=3) as ckpt:
        ckpt.save(1, {"n": 1}, metrics={"loss": 0.5, "acc": float("nan")}, tags=["best"]).wait(
            "disk", 30
        )
        ckpt.save(2, {"n": 2}).wait("disk", 30)
        first, second = ckpt.steps()
        assert (first.metrics["loss"], first.tags) == (0.5, ("best",))
        assert (second.metrics, second.tags) == ({}, ())
        assert len({first, second}) == 2, "a StepInfo can be in a set"


def test_best_checkpoints_are_kept_in_addition_to_the_newest(run: Path) -> None:
    model = torch.nn.Linear(4, 4)
    how = {"keep_last": 1, "keep_best": 2, "metric": "val_loss", "mode": "min"}
    with tierkeep.Checkpointer(run, **how) as ckpt:  # type: ignore[arg-type]
        for step, loss in enumerate((3.0, 1.0, 2.0, 5.0, 4.0), 1):
            ckpt.save(step, {"model": model}).wait("disk", 30)
            ckpt.save(step, {"model": model}, metrics={"val_loss": loss})
        assert ckpt.settings["keep_best"] == 2
    with tierkeep.Checkpointer(run) as ckpt:
        assert [info.step for info in ckpt.steps()] == [2, 3, 5]
        found = ckpt.restore({"model": model}, read_only=True)
        assert found is not None
        assert found.meta["metrics"] == {"val_loss": 4.0}


def test_mismatched_metric_name_is_reported_once(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with tierkeep.Checkpointer(run, keep_best=1, metric="val_loss", mode="min") as ckpt:
        ckpt.save(1, {"n": 1})
        ckpt.save(2, {"n": 2}, metrics={"val_loss": 1.0, "acc": 0.5})
        assert "keep_best" not in caplog.text
        ckpt.save(3, {"n": 3}, metrics={"valloss": 1.0})
        ckpt.save(4, {"n": 4}, metrics={"valloss": 1.0})
    assert caplog.text.count("keep_best looks at the metric 'val_loss'") == 1


def test_incomplete_keep_best_settings_are_rejected(run: Path) -> None:
    for how, word in (
        ({"keep_best": 2}, "without metric"),
        ({"metric": "loss", "mode": "min"}, "without keep_best"),
        ({"keep_best": 2, "metric": "loss"}, "without mode"),
        ({"keep_best": 2, "metric": "loss", "mode": "low"}, '"min" if small'),
        ({"keep_best": 101, "metric": "loss", "mode": "min"}, "keep_best = 101"),
    ):
        with pytest.raises(tierkeep.InvalidError, match=word):
            tierkeep.Checkpointer(run, **how)  # type: ignore[arg-type]


def test_second_save_of_a_step_adds_its_metrics_to_unchanged_weights(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"model": model, "optim": optimizer, "rng": tierkeep.Rng()}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.step(10, state)
        torch.rand(3)  # An evaluation draws random numbers, and changes no weight.
        ckpt.save(10, state, metrics={"val": 0.5}, tags=["best"])
        until_idle(ckpt)
        assert not caplog.records
        assert len(ckpt.steps()) == 1
    with tierkeep.Checkpointer(run) as ckpt:
        meta = ckpt.restore(state).meta  # type: ignore[union-attr]
        assert (meta["metrics"], meta["tags"]) == ({"val": 0.5}, ("best",))
    shown = json.loads(ls(run, "--json"))["steps"][-1]
    assert (shown["metrics"], shown["tags"]) == ({"val": 0.5}, ["best"])


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_nan_weights_do_not_evict_a_good_checkpoint(run: Path, dtype: torch.dtype) -> None:
    model = torch.nn.Linear(4, 4).to(dtype)
    model.register_buffer("mask", torch.full((4, 4), -torch.inf, dtype=dtype).triu(1))
    with tierkeep.Checkpointer(run, keep_last=1) as ckpt:
        for step in range(1, 5):
            if step == 3:
                model.weight.data[1, 2] = torch.nan
            ckpt.save(step, {"model": model}).wait("disk", 30)
    with tierkeep.Checkpointer(run) as ckpt:
        assert [info.step for info in ckpt.steps()] == [2, 4]
        assert ckpt.restore({"model": model}, step=2, rollback=True).step == 2  # type: ignore[union-attr]
        assert model.weight.isfinite().all()


@pytest.mark.long
@pytest.mark.parametrize("owner", ["ram", "agent"], ids=["embedded", "agent"])
def test_saving_faster_than_the_disk_loses_no_best_pinned_or_long_term_checkpoint(
    run, owner, request
):
    request.getfixturevalue(owner)
    best = {"keep_best": 1, "metric": "loss", "mode": "min"}
    with tierkeep.Checkpointer(run, slots=3, keep_last=1, keep_every=50, **best) as ckpt:
        for step in range(1, 301):
            ckpt.step(step, {"n": step})
            if step % 7 == 0:
                ckpt.save(step, {"n": step}, metrics={"loss": abs(step - 77)})
            if step == 123:
                ckpt.pin(step)
    for step in (50, 77, 100, 123, 150, 200, 250, 300):
        assert tierkeep.load(run, step=step) == {"n": step}


BEST = {"keep_best": 1, "metric": "loss", "mode": "min"}


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_start_without_keep_best_leaves_the_best_step_to_gc(run, scheme):
    for steps, options in ((range(1, 5), BEST), (range(5, 12), {})):
        with tierkeep.Checkpointer(f"{scheme}{run}", **options) as ckpt:
            ckpt.restore({"n": 0})
            for step in steps:
                ckpt.save(step, {"n": step}, metrics={"loss": abs(step - 2)})
                ckpt.wait_all()
    for flags, left in (([], [2, 11]), (["--keep-best=0"], [11])):
        subprocess.run([CLI, "gc", run, "--keep-last=1", "--force", *flags], check=True)
        assert [info.step for info in tierkeep.steps(run) if info.complete] == left


def test_best_step_without_a_disk_survives_an_error_of_the_bucket(run):
    with tierkeep.Checkpointer(f"file://{run}", **BEST) as ckpt:
        ckpt.save(1, {"n": 1}, metrics={"loss": 1}).wait("object")
        (first,) = run.glob("0*1")
        (obstacle := first.with_name(f"{first.name[:-1]}2")).touch()
        best = ckpt.save(2, {"n": 2}, metrics={"loss": 0})
        with pytest.raises(tierkeep.TierkeepError):
            best.wait("object", 0.5)
        obstacle.unlink()
        for step in range(3, 8):
            ckpt.save(step, {"n": step}, metrics={"loss": 1})
    assert tierkeep.load(run, 2) == {"n": 2}


@pytest.mark.parametrize("killed_at", [5, 6])
def test_evaluation_that_a_kill_has_cost_is_reported(run, caplog, killed_at):
    for steps in (range(1, killed_at + 1), range(killed_at + 1, 20)):
        with tierkeep.Checkpointer(run, **BEST) as ckpt:
            ckpt.restore({"n": 0})
            for step in steps:
                ckpt.step(step, {"n": step})
                if step % 3 == 0 and step != killed_at:
                    ckpt.save(step, {"n": step}, metrics={"loss": 1})
    assert caplog.text.count("could not rank step") == (killed_at == 6)
