"""The life of a Checkpointer: what it refuses, what it returns, how it ends."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import pickle
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from polling import until, until_idle
from threads import until_blocked, until_missing

import tierkeep
from tierkeep import errors

STATE = {"x": torch.arange(1000), "n": 1}


def state() -> dict[str, Any]:
    return {"x": torch.arange(1000), "n": 1}


# -- arguments -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"every": 0}, "every = 0: must be at least 1"),
        ({"slots": 0}, "slots = 0: must be at least 1"),
        ({"slots": 1, "disk_every": 2}, "slots = 1: every saved step must go to disk"),
        ({"disk_every": 0}, "disk_every"),
        ({"keep_last": 0}, "keep_last = 0"),
        ({"threads": 0}, "threads = 0"),
        ({"capture": "later"}, "capture = 'later': must be one of 'now', 'overlap'"),
        ({"busy": "drop"}, "busy = 'drop'"),
        ({"rank": 1}, "give both"),
        ({"rank": 2, "world_size": 2}, "rank = 2, world_size = 2"),
        ({"attempt_id": "7"}, "32 hex digits"),
        ({"allow_pickle": "a:B"}, "must be a list"),
        ({"allow_pickle": ["a.B"]}, "module:Name"),
        ({"max_failures": 0}, "max_failures = 0"),
        ({"timeouts_s": {"nonsense": 1}}, "unknown setting nonsense"),
        ({"timeouts_s": {"slot_wait_s": -1}}, "slot_wait_s = -1"),
    ],
)
def test_invalid_argument_raises(run: Path, options: dict[str, Any], message: str) -> None:
    with pytest.raises(tierkeep.InvalidError) as caught:
        tierkeep.Checkpointer(run, **options)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("destination", "message"),
    [
        ("", "the destination is empty"),
        ("/tmp/a\nb", "run name"),
        ("/tmp/_reserved", "reserved"),
        ("/tmp/x\0y", "NUL"),
    ],
)
def test_invalid_destination_raises(ram: Path, destination: str, message: str) -> None:
    with pytest.raises(tierkeep.InvalidError, match=message):
        tierkeep.Checkpointer(destination)
    with pytest.raises((tierkeep.InvalidError, tierkeep.CheckpointNotFoundError)):
        tierkeep.load(destination)


@pytest.mark.parametrize(
    ("destination", "options", "message"),
    [
        ("s3://bucket/run", {"disk_every": 2}, "disk_every= is for checkpoints on disk"),
        ("file:///tmp/run", {"keep_last": 0}, "keep_last = 0"),
        ("s3://bucket/run", {"slots": 2}, "at least 3 without a disk"),
        ("s4://bucket/run", {"disk": "/tmp"}, "the schemes are"),
        ("s3://bucket/_b", {"disk": "/tmp"}, "run name"),
        ("s3://bucket/run", {"disk": "/tmp", "storage_options": {"aws_x": "1"}}, "aws_x"),
        ("s3://bucket/run", {"disk": "/tmp", "object_every": 0}, "object_every"),
        ("s3://bucket/run", {"disk": "/tmp", "object_every": 3, "disk_every": 2}, "multiple"),
        ("/tmp/run", {"disk": "/tmp"}, "leave disk= out"),
        ("/tmp/run", {"object_every": 2}, "is a directory: leave out object_every="),
    ],
)
def test_invalid_bucket_raises(
    ram: Path, destination: str, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(tierkeep.InvalidError, match=message):
        tierkeep.Checkpointer(destination, ram_dir=ram, agent=False, **options)


def test_destination_that_is_a_file_raises(run: Path) -> None:
    run.write_text("x")
    with pytest.raises(tierkeep.InvalidError):
        tierkeep.Checkpointer(run)


def test_settings_come_from_arguments_then_the_environment(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERKEEP_SLOTS", "5")
    monkeypatch.setenv("TIERKEEP_KEEP_LAST", "7")
    with tierkeep.Checkpointer(run, keep_last=3) as ckpt:
        assert (ckpt.settings["slots"], ckpt.settings["keep_last"]) == (5, 3)
    monkeypatch.setenv("TIERKEEP_EVERY", "20")
    monkeypatch.setenv("TIERKEEP_CAPTURE", "overlap")
    with tierkeep.Checkpointer(run) as ckpt:
        assert "every=20, capture='overlap'" in repr(ckpt)
    with tierkeep.Checkpointer(run, every=3) as ckpt:
        assert ckpt.every == 3
    monkeypatch.setenv("TIERKEEP_EVERY", "often")
    with pytest.raises(tierkeep.InvalidError, match="every = 'often'"):
        tierkeep.Checkpointer(run)
    monkeypatch.delenv("TIERKEEP_EVERY")
    monkeypatch.setenv("TIERKEEP_SLOTS", "many")
    with pytest.raises(tierkeep.InvalidError, match="TIERKEEP_SLOTS"):
        tierkeep.Checkpointer(run)


def test_repr_shows_rank_and_mode(run: Path) -> None:
    with tierkeep.Checkpointer(run, rank=1, world_size=4, every=50) as ckpt:
        assert repr(ckpt) == (
            f"Checkpointer({str(run)!r}, rank 1 of 4 (arguments), embedded, every=50, "
            "capture='now')"
        )
    assert repr(ckpt).endswith("closed)")


# -- saving ----------------------------------------------------------------------------------


def test_step_saves_only_at_the_configured_interval(run: Path) -> None:
    with tierkeep.Checkpointer(run, every=3) as ckpt:
        ckpt.restore(state())
        saved = [ckpt.step(step, STATE) for step in range(1, 8)]
        assert [s.step for s in saved if s] == [3, 6]
        assert ckpt.latest_step() == tierkeep.latest_step(run) == 6
        until_idle(ckpt)
        assert [info.step for info in tierkeep.steps(run)] == [3, 6]
    assert tierkeep.latest_step(run.with_name("other")) is None


def test_save_reports_its_progress(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        save = ckpt.save(7, STATE, metrics={"loss": 0.5}, tags=["good"])
        assert isinstance(save, tierkeep.Save)
        assert save.staged() is save
        assert save.wait("ram", 10).wait("disk", 30, scope="shard") is save
        save.wait("disk", 30)
        now = save.progress()
        assert (now.step, now.rank, now.staged, now.ram, now.disk) == (7, 0, True, True, True)
        assert now.done
        assert now.bytes == now.disk_bytes > 8000
        assert (now.error, now.skipped) == (None, None)
        assert repr(save) == 'Save(step=7, durable="disk", 0.0 MiB)'
        found = ckpt.restore(state(), read_only=True)
    assert found is not None
    assert (found.step, found.attempt) == (7, 1)
    assert found.meta["metrics"] == {"loss": 0.5}
    assert found.meta["tags"] == ("good",)
    assert abs(found.meta["saved_unix_ms"] / 1000 - time.time()) < 60


def test_wait_rejects_an_unknown_level_or_scope(run: Path) -> None:
    with tierkeep.Checkpointer(run, disk_every=2) as ckpt:
        ckpt.restore(STATE)
        save = ckpt.save(1, STATE)
        with pytest.raises(tierkeep.UnavailableError, match="no agent with peers"):
            save.wait("peer")
        with pytest.raises(tierkeep.UnavailableError, match="skipped for the bucket"):
            save.wait("object")
        with pytest.raises(tierkeep.InvalidError, match="level"):
            save.wait("x")
        with pytest.raises(tierkeep.InvalidError, match="scope"):
            save.wait("ram", scope="world")
        with pytest.raises(tierkeep.InvalidError, match="step 1 does not go to disk"):
            save.wait("disk")
        assert not save.is_due_for_disk
        assert ckpt.save(2, STATE).wait("disk", 30).is_due_for_disk


def test_only_the_newest_step_can_be_saved_again(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(3, STATE)
        assert ckpt.save(3, STATE).step == 3
        with pytest.raises(tierkeep.InvalidError, match=r"older than step 3.*rollback_to=STEP"):
            ckpt.save(2, STATE)
        with pytest.raises(tierkeep.InvalidError, match="step = -1"):
            ckpt.save(-1, STATE)
    assert tierkeep.load(run)["x"].shape == (1000,)


def test_saving_without_a_restore_is_refused_if_the_run_already_has_checkpoints(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, STATE)
    with (
        tierkeep.Checkpointer(run) as ckpt,
        pytest.raises(tierkeep.InvalidError, match="rollback_to=0"),
    ):
        ckpt.save(2, STATE)
    with tierkeep.Checkpointer(run, fresh=True) as ckpt:
        ckpt.save(1, STATE)
        assert [(s.step, s.attempt, s.in_lineage) for s in ckpt.steps()][-1] == (1, 2, True)
    with tierkeep.Checkpointer(run, fresh=True) as ckpt:
        assert ckpt.restore(state()) is None
        with pytest.raises(tierkeep.CheckpointNotFoundError):
            ckpt.restore(state(), step=4)


def test_rollback_persists_across_restarts(run: Path) -> None:
    with tierkeep.Checkpointer(run, keep_last=5) as ckpt:
        ckpt.restore(state())
        for step in (1, 2, 3):
            ckpt.save(step, {"n": step}).wait("disk", 30)
        live = {"n": 0}
        with pytest.raises(tierkeep.InvalidError, match="needs the step"):
            ckpt.restore(live, rollback=True)
        found = ckpt.restore(live, step=1, rollback=True)
        assert (found.step, live["n"]) == (1, 1)  # type: ignore[union-attr]
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.latest_step() == 1
        assert ckpt.restore(live).step == 1  # type: ignore[union-attr]
        with pytest.raises(
            tierkeep.CheckpointNotFoundError, match=r"abandoned.*attempt=1 reads it"
        ):
            ckpt.restore(live, step=3, read_only=True)
        assert ckpt.restore(live, step=3, attempt=1, read_only=True).step == 3  # type: ignore[union-attr]


def test_read_only_restore_does_not_count_as_a_job_restart(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(state(), read_only=True) is None
        ckpt.save(1, STATE)
    with tierkeep.Checkpointer(run) as ckpt:
        live = {"x": torch.zeros(1000, dtype=torch.int64), "n": 0}
        found = ckpt.restore(live, read_only=True)
        assert found is not None
        assert live["n"] == 1
    assert len(list((run / "attempts").glob("*.json"))) == 1


def test_steps_can_be_listed_and_pinned(run: Path) -> None:
    with tierkeep.Checkpointer(run, keep_last=1) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(1, STATE).wait("disk", 30)
        ckpt.pin(1)
        for step in (2, 3):
            ckpt.save(step, STATE).wait("disk", 30)
        ckpt.wait_all("disk", 30)
        with pytest.raises(tierkeep.CheckpointNotFoundError):
            ckpt.pin(9)
    with tierkeep.Checkpointer(run) as ckpt:
        rows = [(s.step, s.pinned, s.complete, s.sealed) for s in ckpt.steps() if s.sealed]
        assert rows == [(1, True, True, True), (3, False, True, True)]
        ckpt.unpin(1)
        assert not any(s.pinned for s in ckpt.steps())


# -- failures --------------------------------------------------------------------------------


def test_failed_save_is_logged_counted_and_raised_by_wait(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    big = {"x": torch.zeros(1 << 20)}
    with tierkeep.Checkpointer(run, ram_bytes_max=1 << 20, max_failures=2) as ckpt:
        ckpt.restore({})
        first = ckpt.save(1, big)
        with pytest.raises(tierkeep.InvalidError, match="budget is too small"):
            first.wait("ram", 1)
        assert isinstance(ckpt.last_error, tierkeep.InvalidError)
        assert ckpt.counters()["saves_failed"] == 1
        ckpt.save(2, {"x": torch.zeros(1)}).wait("ram", 10)
        ckpt.save(3, big)
        ckpt.save(4, big)
        with pytest.raises(tierkeep.InvalidError, match="budget is too small"):
            ckpt.save(5, {"x": torch.zeros(1)})
        assert "failed" in repr(first)
        ckpt._saves.newest = None  # The end is not what is tested here.
    errors_logged = [r for r in caplog.records if r.levelno == logging.ERROR]
    assert any("step 1 was not saved" in r.getMessage() for r in errors_logged)


@pytest.mark.parametrize("has_disk", [False, True])
def test_failed_uploads_count_towards_max_failures(tmp_path, ram, has_disk):
    (bucket := tmp_path / "bucket").mkdir()
    state = {"x": torch.zeros(1)}
    options = {"disk": tmp_path if has_disk else None, "max_failures": 2}
    with tierkeep.Checkpointer(f"file://{bucket}/run", **options) as ckpt:
        ckpt.restore(state)
        for step in range(1, 5):
            if step == 2:  # This resets the count.
                ckpt.save(step, state).wait("object", 60)
                continue
            (bucket / "run" / f"{step:020}").write_text("in the way of the step's folder")
            ckpt.save(step, state)
            error = f"step {step} did not reach the bucket"
            until(lambda error=error: error in str(ckpt.last_error), error, within=20)
        with pytest.raises(tierkeep.TierkeepError, match=error):
            ckpt.save(5, state)
        with contextlib.suppress(tierkeep.TierkeepError):  # The end is not what is tested here.
            ckpt.close(0)


def test_clean_close_raises_if_the_last_save_failed(run: Path) -> None:
    with (
        pytest.raises(tierkeep.InvalidError, match="budget"),
        tierkeep.Checkpointer(run, ram_bytes_max=1 << 20) as ckpt,
    ):
        ckpt.restore({})
        ckpt.save(1, {"x": torch.zeros(1 << 20)})


def test_close_does_not_mask_an_exception(run: Path) -> None:
    with (
        pytest.raises(ZeroDivisionError),
        tierkeep.Checkpointer(run, ram_bytes_max=1 << 20) as ckpt,
    ):
        ckpt.restore({})
        ckpt.save(1, {"x": torch.zeros(1 << 20)})
        _ = 1 / 0


def test_last_save_survives_an_exception(run: Path) -> None:
    with pytest.raises(ZeroDivisionError), tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({})
        ckpt.save(1, STATE)
        _ = 1 / 0
    assert tierkeep.load(run)["n"] == 1


def test_after_close_calls_are_refused(run: Path) -> None:
    ckpt = tierkeep.Checkpointer(run)
    ckpt.restore(STATE)
    ckpt.close()
    ckpt.close()
    with pytest.raises(tierkeep.InvalidError, match="closed"):
        ckpt.save(1, STATE)
    with pytest.raises(tierkeep.InvalidError, match="closed"):
        ckpt.restore(STATE)


def test_callbacks_receive_events_and_a_failing_callback_is_harmless(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    logged: list[tierkeep.Event] = []
    with tierkeep.Checkpointer(run, ram_bytes_max=1 << 20) as ckpt:

        @ckpt.on_event
        def bad(event: tierkeep.Event) -> None:
            raise ValueError("in a callback")

        ckpt.on_event(logged.append)
        ckpt.restore({})
        ckpt.save(1, {"x": torch.zeros(1 << 20)})
        ckpt._saves.newest = None
    (event,) = [e for e in logged if e.kind == "save_failed"]
    assert (event.severity, event.step, event.rank) == ("error", 1, 0)
    assert "a callback of on_event failed" in caplog.text


def test_a_reentrant_save_is_refused(run: Path) -> None:
    class Again:
        def state_dict(self) -> Any:
            ckpt.save(2, {})

        def load_state_dict(self, state: Any) -> None: ...

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({})
        with pytest.raises(tierkeep.InvalidError, match="reading the state"):
            ckpt.save(1, {"a": Again()})


def test_too_small_memory_budget_is_reported_before_training(run: Path) -> None:
    big = {"x": torch.zeros(1 << 20)}
    with tierkeep.Checkpointer(run, ram_bytes_max=1 << 20) as ckpt:
        for call in (ckpt.prepare, ckpt.restore):
            with pytest.raises(tierkeep.InvalidError, match=r"the limit is 1\.0 MiB"):
                call(big)


def test_wait_all_waits_for_the_newest_save(run: Path) -> None:
    with tierkeep.Checkpointer(run, disk_every=2) as ckpt:
        ckpt.wait_all()
        ckpt.restore(STATE)
        for step in (1, 2, 3):
            ckpt.save(step, STATE)
        ckpt.wait_all("disk", 30)
        assert [s.step for s in ckpt.steps() if s.sealed] == [2]
        ckpt.save(4, STATE)
        ckpt.wait_all("disk", 30)
        assert ckpt.steps()[-1].sealed
        with pytest.raises(tierkeep.InvalidError, match="level"):
            ckpt.wait_all("object")


@pytest.mark.slow
def test_a_thread_that_replaces_tensors_during_a_save_does_no_harm(run: Path) -> None:
    """The saved values are then this or that; but the process lives."""
    state = {str(i): torch.full((50_000,), float(i)) for i in range(20)}
    stop = threading.Event()

    def replace() -> None:
        while not stop.is_set():
            for name in state:
                state[name] = torch.full((50_000,), 7.0)

    thread = threading.Thread(target=replace)
    thread.start()
    try:
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore({})
            for step in range(1, 30):
                ckpt.save(step, state)
    finally:
        stop.set()
        thread.join()
    assert set(tierkeep.load(run)) == set(state)


# -- overlap ---------------------------------------------------------------------------------


def test_only_optimizers_can_be_registered_to_wait_for_the_background_copy(run: Path) -> None:
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        with pytest.raises(tierkeep.InvalidError, match="register_step_pre_hook"):
            ckpt.guard(object())
        ckpt.fence()


def test_optimizer_is_hooked_once_and_still_steps_after_the_checkpointer_is_deleted(
    run: Path,
) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ckpt = tierkeep.Checkpointer(run, capture="overlap")
    ckpt.guard(optimizer, optimizer)
    assert len(optimizer._optimizer_step_pre_hooks) == 1
    ckpt.close()
    del ckpt
    model.weight.grad = torch.zeros(2, 2)
    optimizer.step()


@pytest.mark.slow
def test_modifying_a_tensor_during_its_background_copy_fails_the_save(run: Path) -> None:
    model = torch.nn.Linear(1024, 16 * 1024)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        ckpt.guard(optimizer)
        # The copy may be over before the write: then it is a good one, and the next is tried.
        for step in range(1, 50):
            save = ckpt.save(step, {"model": model})
            model.weight.data[-1] = step  # As a script swaps averaged weights in: no hook sees it.
            try:
                save.wait("ram", 30)
            except tierkeep.InvalidError as error:
                assert "model/weight changed while" in str(error)
                assert "fence()" in str(error)
                break
        else:
            pytest.fail("49 copies ended before the write")
        ckpt.save(step + 1, {"model": model}).wait("disk", 30)
    assert tierkeep.load(run)["model"]["weight"][-1, 0] == step


def test_pinning_keeps_a_step_on_disk_whatever_the_schedule(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with tierkeep.Checkpointer(run, every=10, disk_every=30) as ckpt:
        ckpt.restore({"step": 0})
        for step in range(1, 41):
            ckpt.step(step, {"step": step})
        ckpt.pin(30)
        ckpt.pin(40)
        for step in range(41, 201):
            ckpt.step(step, {"step": step})
        ckpt.wait_all()
        until_idle(ckpt)
        assert {30, 40} <= {found.step for found in ckpt.steps()}
    assert "only in memory" not in caplog.text


def test_saving_fewer_keys_than_were_restored_warns_once(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": {"w": 0}, "optimizer": {"m": 0}})
        for step in (1, 2):
            ckpt.save(step, {"model": {"w": step}})
    logged = [line for line in caplog.messages if "without 'optimizer'" in line]
    assert len(logged) == 1 and logged[0].startswith("step 1 was saved")


# -- errors ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", errors.__all__)
def test_every_error_pickles(name: str) -> None:
    cls = getattr(errors, name)
    made = cls("what", ["a", "b"]) if name == "MismatchError" else cls("what")
    again = pickle.loads(pickle.dumps(made))
    assert type(again) is cls
    assert str(again) == "what"
    if name == "MismatchError":
        assert again.differences == ["a", "b"]


def test_every_error_subclasses_a_builtin_exception() -> None:
    parents = {
        "CheckpointNotFoundError": FileNotFoundError,
        "CorruptError": OSError,
        "FencedError": PermissionError,
        "InvalidError": ValueError,
        "MismatchError": ValueError,
        "UnavailableError": OSError,
        "DeadlineError": TimeoutError,
        "BugError": RuntimeError,
    }
    for name, parent in parents.items():
        assert issubclass(getattr(tierkeep, name), parent)
        assert issubclass(getattr(tierkeep, name), tierkeep.TierkeepError)


def test_the_gil_is_free_while_a_save_is_waited_for(run: Path) -> None:
    """Only this thread can end the wait, and it runs only if the waiter has released the GIL."""
    lead, late = (tierkeep.Checkpointer(run, rank=rank, world_size=2) for rank in range(2))
    with lead, late:
        lead.restore(STATE)
        late.restore(STATE)
        save = lead.save(1, STATE)
        until_missing(save, "rank 1")
        with pytest.raises(tierkeep.DeadlineError, match=r"step 1 in the ram tier.*rank 1"):
            save.wait("ram", 0.2)
        done = threading.Event()
        waiter = threading.Thread(target=lambda: (save.wait("ram", 60), done.set()))
        waiter.start()
        blocked = until_blocked(waiter)
        late.save(1, STATE)
        waiter.join()
        assert blocked and done.is_set()


def test_step_that_jumps_past_a_save_interval_is_saved(run: Path) -> None:
    with tierkeep.Checkpointer(run, every=10, keep_last=9) as ckpt:
        ckpt.restore(STATE)
        saved = [step for step in range(4, 40, 4) if ckpt.step(step, STATE) is not None]
    assert saved == [12, 20, 32]


def test_missing_metric_is_omitted_and_an_invalid_one_is_named(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(1, STATE, metrics={"loss": torch.tensor(0.5), "val": None})
        for wrong in ({"val": [0.3]}, 0.3):
            with pytest.raises(tierkeep.InvalidError, match="metrics"):
                ckpt.save(2, STATE, metrics=wrong)  # type: ignore[arg-type]
        (info,) = ckpt.steps()
    assert info.metrics == {"loss": 0.5}


def test_negative_checkpoint_count_is_refused(run: Path) -> None:
    with pytest.raises(tierkeep.InvalidError, match="keep_last = -1"):
        tierkeep.Checkpointer(run, keep_last=-1)


def test_two_runs_whose_path_hashes_collide_do_not_share_memory(run: Path) -> None:
    seen, path = {}, ""
    while (key := hashlib.sha256(path.encode()).digest()[:4]) not in seen:
        seen[key], path = path, f"{run}/{len(seen)}/gpt"
    with tierkeep.Checkpointer(seen[key]) as ckpt:
        ckpt.save(1, STATE)
        with pytest.raises(tierkeep.InvalidError, match="same name in RAM"):
            tierkeep.Checkpointer(path).restore({})
