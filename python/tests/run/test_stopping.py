"""How a training ends: at a signal, or after its last step."""

from __future__ import annotations

import itertools
import os
import random
import signal
import subprocess
import uuid
from pathlib import Path

import pytest
import torch
from agents import COMMAND
from processes import ended, python
from seeds import SEED

import tierkeep
from tierkeep._run import _stop

STATE = {"x": torch.arange(1000), "n": 1}


@pytest.mark.slow
def test_stop_is_requested_by_sigterm(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierkeep._run._closer._ABORT_SECONDS", 0.2)
    seen: list[int] = []
    signal.signal(signal.SIGTERM, lambda *_: seen.append(1))
    with tierkeep.Checkpointer(run, disk_every=1000) as ckpt:
        assert not ckpt.stop_requested()
        ckpt.save(1, STATE)
        assert not ckpt.stop_requested()
        for _ in range(2):
            # Twice at once: a launcher passed it on that had sent it to the group.
            os.kill(os.getpid(), signal.SIGTERM)
        assert ckpt.stop_requested()
        assert seen == [1, 1]
        save = ckpt.save(2, STATE)
        assert save.is_due_for_disk
        assert ckpt.stop_requested()
    assert save.progress().disk
    with tierkeep.Checkpointer(run.with_name("two"), every=5, rank=0, world_size=2) as ckpt:
        assert not ckpt.stop_requested()  # Nobody to agree with yet.
        ckpt.restore({})
        steps = [step for step in range(12) if ckpt.step(step, {}) and ckpt.stop_requested()]
        assert steps == [10]
        ckpt._closer.abort()


def test_signal_between_a_step_and_the_stop_check_loses_no_step(run: Path) -> None:
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        ckpt.restore({"step": 0})
        for step in range(1, 100):
            ckpt.step(step, {"step": step})
            if step == 7:
                os.kill(os.getpid(), signal.SIGTERM)  # As during an evaluation.
            if ckpt.stop_requested():
                break
    assert (step, tierkeep.load(run)) == (8, {"step": 8})


@pytest.mark.parametrize("signalled_at", [3, 13])
def test_a_loop_that_is_asked_to_stop_loses_no_step(run: Path, signalled_at: int) -> None:
    """The loop of the manual, with a signal between two saves, the first one included."""
    state = {"step": 0}
    with tierkeep.Checkpointer(run, every=10, disk_every=1000, busy="skip") as ckpt:
        assert ckpt.restore(state) is None
        for step in range(1, 100):
            state["step"] = step
            if step == signalled_at:
                os.kill(os.getpid(), signal.SIGTERM)
            ckpt.step(step, state)
            if ckpt.stop_requested():
                break
    assert step == signalled_at
    assert tierkeep.load(run) == {"step": step}


WITH_WORKERS = """
import multiprocessing, os, subprocess, sys, time, torch, tierkeep
from torchdata.stateful_dataloader import StatefulDataLoader

if __name__ == "__main__":
    run, method, kind, name, asks = sys.argv[1:]
    os.setpgid(0, 0)
    context = multiprocessing.get_context(method)
    make = StatefulDataLoader if kind == "stateful" else torch.utils.data.DataLoader
    with tierkeep.Checkpointer(run, every=1000) as ckpt:
        ckpt.restore({})
        # A batch is larger than a pipe, and the workers are still there when the script ends.
        rows = ["x" * 100_000] * 50
        batches = iter(make(rows, num_workers=1, multiprocessing_context=context))
        for step in range(1, 5):
            if step == 2:
                subprocess.run(["sh", "-c", f"kill -s {name} 0"])  # The whole process group.
            for _ in range(10):
                next(batches)
            ckpt.step(step, {})
            if asks == "True" and ckpt.stop_requested():
                break
    other = context.Process(target=subprocess.call, args=[["sh", "-c", "kill $PPID"]])
    other.start()
    other.join()
    print(tierkeep.latest_step(run), other.exitcode)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "kind", "name", "asks"),
    [
        ("fork", "plain", "TERM", True),
        ("fork", "stateful", "TERM", True),
        ("fork", "plain", "USR1", True),
        ("fork", "plain", "TERM", False),
        ("forkserver", "plain", "TERM", True),
        pytest.param("forkserver", "plain", "TERM", False, marks=pytest.mark.long),
        pytest.param("spawn", "stateful", "TERM", True, marks=pytest.mark.long),
    ],
)
def test_loader_workers_live_as_long_as_their_trainer(run, tmp_path, method, kind, name, asks):
    (script := tmp_path / "train.py").write_text(WITH_WORKERS)
    # This also waits for the workers, which have the same output.
    code, out, err = ended(python(script, run, method, kind, name, asks))
    assert (code, out) == ((0, "2 -15\n") if asks else (-signal.SIGTERM, "")), err
    assert "Traceback" not in err


def stopped_loop(ckpt, body: str, stride: int, signalled_in: int) -> int:
    """Runs the calls of `body` in a loop until it stops. Returns the number of trained steps."""
    found = ckpt.restore({"step": 0})
    step = found.step if found else 0
    for turn, call in itertools.product(range(1, 100), body.split()):
        if call == "train":
            step += stride
            if turn == signalled_in:
                os.kill(os.getpid(), signal.SIGTERM)
        elif call == "step":
            ckpt.step(step, {"step": step})
        elif call == "save" and turn % 4 == 0:
            ckpt.save(step, {"step": step})
        elif (
            call == "check" or (call == "rare_check" and turn % 3 == 0)
        ) and ckpt.stop_requested():
            break
    return step


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("stride", [1, 2, 5])
@pytest.mark.parametrize("check", ["check", "rare_check"])
@pytest.mark.parametrize("saving", ["step", "save"])
def test_stopped_loop_skips_no_step_in_any_order_of_calls(run, saving, check, stride):
    for calls in itertools.permutations(["train", saving, check]):
        _stop.forget()
        with tierkeep.Checkpointer(run, every=100) as ckpt:
            step = stopped_loop(ckpt, " ".join(calls), stride, signalled_in=6)
            ckpt.save(step, {"step": step})
            ckpt.save(step + 1000, {"step": step})
        # Without an optimizer, training between `step` and the check is invisible, and is repeated.
        is_unreported = f"step train {check}" in " ".join(calls * 2)
        resumed = tierkeep.latest_step(run)
        assert resumed in ((step - stride, step) if is_unreported else (step,)), calls
        assert tierkeep.load(run) == {"step": resumed}, calls


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "body", list(itertools.permutations(["train", "step", "check"])), ids="-".join
)
@pytest.mark.parametrize("saved_as", ["trained", "next", "total"])
def test_stopped_loop_with_an_optimizer_repeats_no_step_that_it_saves(run, body, saved_as, caplog):
    weight = torch.nn.Parameter(torch.zeros(()))
    weight.grad = torch.tensor(-1.0)
    state = {"weight": weight, "optimizer": torch.optim.SGD([weight], lr=1)}
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        ckpt.restore(state)
        for call in itertools.cycle(body):
            if call == "train":
                state["optimizer"].step()
                if weight == 6:
                    signal.raise_signal(signal.SIGTERM)
            elif call == "step":
                ckpt.step(int(weight), state)
            elif ckpt.stop_requested():
                break
        trained = int(weight)
        ckpt.save({"trained": trained, "next": trained + 1, "total": 100}[saved_as], state)
    resumed = tierkeep.latest_step(run)
    assert tierkeep.load(run)["weight"] == resumed
    if saved_as == "trained":
        assert (resumed, caplog.messages) == (trained, [])


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("body", "left", "stride"),
    [
        ("train step check", 1, 1),
        ("train step check", 1, 5),
        *itertools.product(
            ["train step check", "check train step", "train step rare_check"], [2], [1, 5]
        ),
    ],
)
def test_final_save_after_a_stop_does_not_skip_the_remaining_steps(run, body, left, stride, caplog):
    for _start in range(2):
        _stop.forget()
        with tierkeep.Checkpointer(run, every=1) as ckpt:
            step = stopped_loop(ckpt, body, stride, signalled_in=6)
            ckpt.save(step + left * stride, {"step": step})
        assert tierkeep.latest_step(run) == step
        assert f"training has stopped at step {step}," in caplog.text


def test_save_at_a_stop_is_stored_in_a_resumed_loop_that_rarely_calls_step(run, caplog):
    for first, last in ((1, 18), (19, 27)):
        _stop.forget()
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore({})
            for step in range(first, 100):
                if step == last:
                    signal.raise_signal(signal.SIGTERM)
                if step % 10 == 0:
                    ckpt.step(step, {})
                if ckpt.stop_requested():
                    ckpt.save(step, {}).wait("disk")
                    break
        assert tierkeep.latest_step(run) == last
    assert not caplog.messages


def stored(run) -> list[tuple[int, int]]:
    return [(it.step, it.attempt) for it in tierkeep.steps(run, ram_dir="/nowhere") if it.complete]


def job(run, stop: int | None, **options) -> int:
    """Trains to step 30, and saves a changed state as that step. Returns the trained steps."""
    _stop.forget()
    state = {"w": torch.zeros(4), "evaluations": torch.zeros(1)}
    with tierkeep.Checkpointer(run, every=7, keep_last=1, **options) as ckpt:
        found = ckpt.restore(state)
        ckpt.stop_requested()
        for step in range(found.step + 1 if found else 1, 31):
            state["w"] += 1
            if step == stop:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, state, metrics={"loss": 5 if step == 7 else None})
            if ckpt.stop_requested():
                break
        state["evaluations"] += 1
        assert ckpt.save(30, state, metrics={"loss": 1 if stop else 9}).step == 30
    return int(state["w"][0])


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("place", ["disk", "one slot", "agent", "bucket", "disk and bucket"])
def test_stopped_job_trains_every_step(run, ram, tmp_path, place, request):
    if place == "agent":
        request.getfixturevalue("agent")
    path = f"file://{run}" if "bucket" in place else run
    stops = [*sorted(random.Random(SEED).sample(range(1, 29), 3)), 29, None]
    for attempt, stop in enumerate(stops, 1):
        options = {"slots": 1} if place == "one slot" else {}
        if "bucket" in place:  # Each start has a new machine.
            options = {"ram_dir": ram / str(attempt), "object_keep_last": 1}
        if place == "disk and bucket":
            options["disk"] = tmp_path / str(attempt)
        trained = stop or 30
        assert job(path, stop, **options) == trained == tierkeep.latest_step(path)
        assert set(stored(path)) == {(trained, attempt), (30, attempt)}
        assert tierkeep.load(path)["evaluations"] == (0 if stop else 1)
        assert tierkeep.load(path, step=30)["evaluations"] == 1


def test_save_after_a_stop_displaces_neither_the_best_step_nor_the_stop(run):
    job(run, 17, keep_best=1, metric="loss", mode="min")
    subprocess.run([COMMAND, "gc", run, "--keep-last=1"], check=True)
    assert stored(run) == [(7, 1), (17, 1), (30, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("step", [17, 30])
def test_script_may_name_the_stop_or_the_save_after_it(run, step):
    job(run, 17)
    with tierkeep.Checkpointer(run, keep_last=1) as ckpt:
        assert ckpt.restore({}, step=step, strict=False).step == step == tierkeep.latest_step(run)
        ckpt.save(step + 1, {})
    assert tierkeep.latest_step(run) == step + 1
    assert ("after_stop" in subprocess.check_output([COMMAND, "ls", run], text=True)) == (
        step == 17
    )


@pytest.mark.parametrize("saving", ["step", "save"])
def test_loop_that_trains_on_after_a_stop_keeps_its_progress(run, saving, caplog):
    with tierkeep.Checkpointer(run, every=4) as ckpt:
        for step in range(1, 11):
            getattr(ckpt, saving)(step, {})
            ckpt.stop_requested()
            if step == 3:
                signal.raise_signal(signal.SIGTERM)
        ckpt.save(10, {})
    assert tierkeep.latest_step(run) == 10
    assert not caplog.messages


def test_ranks_resume_from_the_stop_without_waiting_for_each_other(run):
    for first in (0, 3):
        _stop.forget()
        options = {"world_size": 3, "ranks": [0, 1], "attempt_id": uuid.uuid4().hex, "keep_last": 1}
        ckpts = [tierkeep.Checkpointer(run, rank=n, **options) for n in range(3)]
        for ckpt in ckpts:
            found = ckpt.restore({"n": 0})
            assert (found.step if found else 0) == first
            ckpt.stop_requested()
        signal.raise_signal(signal.SIGTERM)
        for step, ckpt in itertools.product(range(first + 1, first + 4), ckpts):
            ckpt.step(step, {"n": step})
            assert ckpt.stop_requested() == (step == first + 3)
        for step, ckpt in itertools.product((100, 101, 102), ckpts):
            assert ckpt.save(step, {"n": step}).step == step
        for ckpt in ckpts:
            ckpt.close()
        assert [step for step, _ in stored(run)] == [first + 3, 102]
