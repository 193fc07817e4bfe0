"""What a person who has mixed something up is told, and the way out that goes with it."""

from __future__ import annotations

import copy
import gc
import logging
import pickle
import re
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import tierkeep

CLOSED = {"agent": False, "keep_last": 10}


def job(width: int = 2) -> dict[str, Any]:
    model = nn.Linear(width, 2)
    return {"model": model, "optim": torch.optim.AdamW(model.parameters())}


def train(state: dict[str, Any]) -> None:
    state["optim"].zero_grad()
    state["model"](torch.ones(1, state["model"].in_features)).sum().backward()
    state["optim"].step()


def saved(run: Path, steps: int = 1, **options: Any) -> dict[str, Any]:
    state = job()
    with tierkeep.Checkpointer(run, **CLOSED, **options) as ckpt:
        ckpt.restore(state)
        for step in range(1, steps + 1):
            train(state)
            ckpt.save(step, state).wait("disk")
    return state


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [row.getMessage() for row in caplog.records if row.levelno >= logging.WARNING]


def test_step_numbers_that_reset_each_epoch_are_refused(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = job()
    with tierkeep.Checkpointer(run, every=2, **CLOSED) as ckpt:
        ckpt.restore(state)
        for batch in (1, 2, 3, 4, 1):
            train(state)
            ckpt.step(batch, state)
        with pytest.raises(tierkeep.InvalidError, match="count them over all epochs"):
            ckpt.step(2, state)
    logged = [text for text in warnings(caplog) if "over all epochs and starts" in text]
    assert len(logged) == 1
    assert "step 1 after step 4" in logged[0]


def test_restoring_into_an_optimizer_state_dict_warns_to_call_load_state_dict(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = job()
    optimizer = state["optim"]
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    train(state)

    def given(optimizer: Any, schedule: Any) -> dict[str, Any]:
        return {"all": {"optim": optimizer.state_dict(), "sched": schedule.state_dict()}, "best": 3}

    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(given(optimizer, schedule))
        ckpt.save(1, given(optimizer, schedule))
    assert warnings(caplog) == []
    new = job()["optim"]
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        found = ckpt.restore(given(new, torch.optim.lr_scheduler.StepLR(new, 3)))
    first, second = warnings(caplog)
    assert "load_state_dict with found.state['all']['optim']" in first
    assert "found.state['all']['sched']" in second
    new.load_state_dict(found.state["all"]["optim"])
    assert len(new.state) == 2


def test_checkpoint_mismatch_error_suggests_a_fix(run: Path) -> None:
    saved(run)
    state = {**job(), "head": torch.zeros(3)}
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        with pytest.raises(tierkeep.MismatchError) as raised:
            ckpt.restore(state)
        assert str(raised.value) == (
            f"step 1 of {run} does not fit the state: 1 difference\n"
            "  head: not in the checkpoint\n"
            "restore(state, strict=False) restores what both have"
        )
        assert ckpt.restore(state, strict=False).step == 1


def test_checkpointer_cannot_be_copied_and_step_must_be_an_int(run: Path) -> None:
    ckpt = tierkeep.Checkpointer(run, **CLOSED)
    for spread in (copy.deepcopy, pickle.dumps):
        with pytest.raises(TypeError, match="make one in each process"):
            spread({"mine": ckpt})
    with pytest.raises(tierkeep.InvalidError, match=r"step = 1\.5: must be a whole number"):
        ckpt.step(1.5, job())
    ckpt.close()


def test_moments_of_adam_are_refused_by_sgd(run: Path) -> None:
    saved(run)
    model = job()["model"]
    state = {"model": model, "optim": torch.optim.SGD(model.parameters(), momentum=0.9)}
    with (
        tierkeep.Checkpointer(run, **CLOSED) as ckpt,
        pytest.raises(
            tierkeep.MismatchError, match="exp_avg_sq, step, and SGD keeps momentum_buffer"
        ),
    ):
        ckpt.restore(state)


def test_resume_from_nan_weights_explains_how_to_roll_back(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = saved(run, steps=2)
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(state)
        with torch.no_grad():
            state["model"].weight.fill_(float("nan"))
        ckpt.save(3, state).wait("disk")
    caplog.clear()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        assert ckpt.restore(job()).step == 3
    (logged,) = warnings(caplog)
    assert "the run resumes from step 3, which has NaN or infinity" in logged
    assert "restore(state, rollback_to=2)" in logged
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        assert ckpt.restore(job(), rollback_to=2).step == 2


def test_checkpoints_abandoned_by_a_fresh_start_can_be_recovered(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(run, steps=2)
    caplog.clear()
    with tierkeep.Checkpointer(run, fresh=True, **CLOSED) as ckpt:
        assert ckpt.restore(job()) is None
        ckpt.save(1, job()).wait("disk")
    (logged,) = warnings(caplog)
    assert "`tierkeep restore RUN --step 2 --attempt 1 --to NEW`" in logged
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        assert ckpt.restore(job(), step=2, attempt=1, rollback=True).step == 2


def test_rollback_validates_the_older_step_before_abandoning_newer_ones(run: Path) -> None:
    saved(run, steps=2)
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        with pytest.raises(tierkeep.InvalidError, match="reads an older step"):
            ckpt.restore(job(), step=1)
        assert ckpt.restore(job(), step=1, read_only=True).step == 1


def test_metric_for_a_deleted_step_warns(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    state = job()
    with tierkeep.Checkpointer(run, agent=False, keep_last=1) as ckpt:
        ckpt.restore(state)
        for step in range(1, 4):
            train(state)
            ckpt.save(step, state).wait("disk")
        ckpt.wait_all()
        ckpt.save(1, state, metrics={"val_loss": 1.0})
    logged = [text for text in warnings(caplog) if "raise keep_last" in text]
    assert len(logged) == 1
    assert "step 1" in logged[0]


def test_embedding_allowed_to_grow_restores_its_saved_rows_and_keeps_the_new_ones(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def model(words: int) -> nn.Module:
        made = nn.ModuleDict({"embed": nn.Embedding(words, 3), "head": nn.Linear(3, words)})
        made["head"].weight = made["embed"].weight
        return made

    old, new = model(5), model(8)
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.save(1, {"model": old})
    rest = new["embed"].weight[5:].clone()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match=r"saved as F32 \[5, 3\]"):
            ckpt.restore({"model": new})
        with pytest.raises(tierkeep.InvalidError, match="grow: nothing"):
            ckpt.restore({"model": new}, grow=["model/other"])
        ckpt.restore({"model": new}, grow=["model/*"])
    assert torch.equal(new["embed"].weight[:5], old["embed"].weight)
    assert torch.equal(new["embed"].weight[5:], rest)
    assert torch.equal(new["head"].bias[:5], old["head"].bias)
    assert any("has 8 rows and was saved with 5" in text for text in warnings(caplog))


def test_floats_are_cast_when_asked_for(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    state = saved(run)
    half = job()["model"].bfloat16()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="in the state BF16"):
            ckpt.restore({"model": half}, include=["model/*"], read_only=True)
        ckpt.restore({"model": half}, include=["model/*"], read_only=True, cast=True)
    assert torch.equal(half.weight, state["model"].weight.bfloat16())
    assert any("tensors to the dtype of the state" in text for text in warnings(caplog))


def test_entries_added_to_the_script_since_the_save_are_kept(run: Path) -> None:
    def state(**more: Any) -> dict[str, Any]:
        return {"x": torch.zeros(1), "seen": {"a": 0, "b": 0}, **more}

    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        trained = state()
        ckpt.restore(trained)
        del trained["seen"]["b"]
        ckpt.save(1, trained)
    grown = state(best=9.0)
    grown["seen"]["c"] = 5
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(grown)
    # What the training has taken away is gone.
    assert grown["best"] == 9.0 and grown["seen"] == {"a": 0, "c": 5}


def test_keys_skipped_by_strict_false_are_reported(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(run)
    caplog.clear()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore({"model": nn.Sequential(nn.Linear(2, 2))}, strict=False, read_only=True)
    (logged,) = warnings(caplog)
    assert "2 names that only the state has (model/0.weight, model/0.bias)" in logged
    assert "only the checkpoint has (model/weight, model/bias, optim)" in logged


@pytest.mark.parametrize(
    ("before", "after"), [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float32)]
)
def test_moments_are_cast_with_their_weights(
    run: Path, before: torch.dtype, after: torch.dtype
) -> None:
    for dtype in (before, after):
        model = nn.Linear(2, 2).to(dtype)
        state = {"model": model, "optim": torch.optim.AdamW(model.parameters())}
        with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
            found = ckpt.restore(state, cast=True)
            state["optim"].zero_grad()
            model(torch.ones(1, 2, dtype=dtype)).sum().backward()
            state["optim"].step()
            ckpt.save(found.step + 1 if found else 1, state)
        moments = state["optim"].state[model.weight]
        assert moments["exp_avg"].dtype == dtype and moments["step"].item() == (dtype == after) + 1


def test_load_reports_a_newer_step_that_it_skipped(
    run: Path, ram: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(run, steps=2)
    shutil.rmtree(ram)
    (payload,) = run.glob("*2/*/*.safetensors")
    with payload.open("r+b") as file:
        file.truncate(100)
    caplog.clear()
    assert tierkeep.load(run)["optim"]["state"][0]["step"] == 1
    (logged,) = warnings(caplog)
    assert logged.startswith("load read step 1 and skipped step 2")


@pytest.mark.slow
def test_last_step_reaches_disk_without_close(run: Path) -> None:
    def train() -> None:
        ckpt = tierkeep.Checkpointer(run, **CLOSED)
        state = {"x": torch.zeros(3_000_000)}
        ckpt.restore(state)
        for step in range(1, 4):
            state["x"].fill_(step)
            ckpt.save(step, state)

    train()
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "tierkeep-close":
            thread.join(60)
    assert len(list(run.glob("*3/*/CHECKPOINT.json"))) == 1


def test_stale_optimizer_state_copy_warns_at_the_first_save(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    objects = job()
    state = {name: part.state_dict() for name, part in objects.items()}
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(state)
        for step in range(1, 4):
            train(objects)
            ckpt.save(step, state)
    logged = [text for text in warnings(caplog) if "does not follow it" in text]
    assert len(logged) == 1
    assert logged[0].startswith("optim in the state is a copy")
    caplog.clear()
    with tierkeep.Checkpointer(run.with_name("anew"), **CLOSED) as ckpt:
        ckpt.restore({name: part.state_dict() for name, part in objects.items()})
        ckpt.save(1, {name: part.state_dict() for name, part in objects.items()})
    assert not [text for text in warnings(caplog) if "does not follow it" in text]


def test_a_restore_in_inference_mode_gives_an_optimizer_that_can_step(run: Path) -> None:
    saved(run)
    state = job()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        with torch.inference_mode():
            assert ckpt.restore(state) is not None
        train(state)
        ckpt.save(2, state)
    with torch.inference_mode():
        frozen = {"model": nn.Linear(2, 2)}
        with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
            ckpt.restore(frozen, include=["model/*"], read_only=True)
    assert torch.equal(frozen["model"].weight, state["model"].weight)


def test_a_lazy_model_resumes_with_its_optimizer(run: Path) -> None:
    def lazy() -> dict[str, Any]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.LazyLinear(3), nn.ReLU(), nn.Linear(3, 1))
        return {"model": model, "optim": torch.optim.AdamW(model.parameters())}

    def go(state: dict[str, Any]) -> None:
        state["optim"].zero_grad()
        state["model"](torch.ones(1, 4)).sum().backward()
        state["optim"].step()

    first = lazy()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(first)
        go(first)
        ckpt.save(1, first)
    again = lazy()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        assert ckpt.restore(again) is not None
    for state in (first, again):
        go(state)
    assert torch.equal(first["model"][0].weight, again["model"][0].weight)


def test_parameter_group_added_during_training_is_named_in_the_error(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def frozen() -> dict[str, Any]:
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
        return {"model": model, "optim": torch.optim.AdamW(model[1].parameters())}

    state = frozen()
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(state)
        state["optim"].add_param_group({"params": list(state["model"][0].parameters())})
        state["model"](torch.ones(1, 2)).sum().backward()
        state["optim"].step()
        ckpt.save(1, state)
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(state := frozen())
        assert len(state["optim"].param_groups) == 2
        state = frozen()
        state["lr"] = torch.optim.lr_scheduler.LambdaLR(state["optim"], lambda step: 1)
        with pytest.raises(tierkeep.MismatchError, match="call add_param_group before restore"):
            ckpt.restore(state)
        # Who asks only for what the state has, needs no group more.
        assert ckpt.restore(frozen(), strict="state", read_only=True) is not None
        state = frozen()
        state["optim"].add_param_group({"params": list(state["model"][0].parameters())})
        ckpt.restore(state)
        ckpt.save(2, state)
    # One group has all parameters now, and the other way round strict=False tells what is new.
    other = run.with_name("other")
    begun = frozen()
    with tierkeep.Checkpointer(other, **CLOSED) as ckpt:
        ckpt.restore(begun)
        begun["model"](torch.ones(1, 2)).sum().backward()
        begun["optim"].step()
        ckpt.save(1, begun)
    free = {**frozen()}
    free["optim"] = torch.optim.AdamW(free["model"].parameters())
    with tierkeep.Checkpointer(other, **CLOSED) as ckpt:
        ckpt.restore(free, strict=False)
    assert any("2 names that only the state has" in text for text in warnings(caplog))


def test_dtype_mismatch_error_suggests_a_fix(run: Path) -> None:
    saved(run)
    state = job()
    state["model"].bfloat16()
    with (
        tierkeep.Checkpointer(run, **CLOSED) as ckpt,
        pytest.raises(tierkeep.MismatchError, match=r"restore\(state, cast=True\) converts"),
    ):
        ckpt.restore(state)


def test_growing_array_does_not_trigger_the_unchanged_weights_warning(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = job()
    state["losses"] = torch.zeros(0)
    with tierkeep.Checkpointer(run, **CLOSED) as ckpt:
        ckpt.restore(state)
        for step in range(1, 7):
            train(state)
            state["losses"] = torch.cat([state["losses"], torch.ones(1)])
            ckpt.save(step, state)
    assert warnings(caplog) == []


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"every": 10.5}, "every = 10.5: must be a whole number"),
        ({"keep_last": "two"}, "keep_last = 'two': must be a whole number"),
        ({"disk_every": 2.5}, "disk_every = 2.5: must be a whole number"),
    ],
)
def test_argument_of_a_wrong_type_is_named_in_the_error(
    run: Path, given: dict[str, Any], message: str
) -> None:
    with pytest.raises(tierkeep.InvalidError, match=re.escape(message)):
        tierkeep.Checkpointer(run, **given)


def test_bucket_url_with_one_slash_is_not_treated_as_a_folder() -> None:
    with pytest.raises(tierkeep.errors.InvalidError, match=r"needs two slashes: s3://"):
        tierkeep.Checkpointer("s3:/bucket/gpt")


@pytest.mark.parametrize("option", ["init_from", "resume_from"])
def test_empty_source_is_not_the_working_directory(run, option):
    with pytest.raises(tierkeep.InvalidError, match=f"{option} is empty"):
        tierkeep.Checkpointer(run, **{option: ""})
