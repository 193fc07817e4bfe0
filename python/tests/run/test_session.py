"""When a Checkpointer owns its rank, and when not: who looks disturbs nobody."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from agents import Agent
from polling import until
from processes import Process, python

import tierkeep

STATE = {"x": torch.ones(100)}

JOB = """
    import sys, tierkeep, torch
    state = {"x": torch.ones(100)}
    with tierkeep.Checkpointer(sys.argv[1], timeouts_s={"lock_wait_s": 3}) as ckpt:
        found = ckpt.restore(state)
        step = found.step + 1 if found else 1
        ckpt.save(step, state).wait("disk", 30)
        print("saved", step, flush=True)
        sys.stdin.readline()
"""


def job(run: Path) -> Process:
    """Another process that goes on with the run, saves one step and waits for a line."""
    return python(JOB, run)


def first_line(process: Process) -> str:
    assert process.stdout is not None and process.stderr is not None
    return process.stdout.readline() or process.stderr.read()


@contextlib.contextmanager
def frozen(process: Process) -> Iterator[None]:
    def has_stopped() -> bool:
        threads = Path(f"/proc/{process.pid}/task").iterdir()
        try:
            return all("(stopped)" in (thread / "status").read_text() for thread in threads)
        except OSError:  # A thread has just ended.
            return False

    process.send_signal(signal.SIGSTOP)
    try:
        until(has_stopped)
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def files(place: Path) -> dict[str, int]:
    """What lies there, and when it was changed."""
    return {str(path): path.lstat().st_mtime_ns for path in place.rglob("*")}


# -- looking ---------------------------------------------------------------------------------


def test_read_only_use_creates_no_files(run: Path, ram: Path) -> None:
    ckpt = tierkeep.Checkpointer(run)
    assert ckpt.steps() == [] and ckpt.latest_step() is None
    assert ckpt.restore(STATE, read_only=True) is None
    assert ckpt.counters()["saves"] == 0 and ckpt.last_error is None
    assert not ckpt.stop_requested()
    assert "rank 0 of 1" in repr(ckpt)
    ckpt.close()
    assert not run.exists() and list(ram.iterdir()) == []


def test_read_only_use_works_during_a_live_job_and_writes_nothing(run: Path, ram: Path) -> None:
    trains = job(run)
    assert first_line(trains) == "saved 1\n"
    with frozen(trains):  # It writes its timeline and renews its lease in the background.
        before = files(run) | files(ram)
        looks = tierkeep.Checkpointer(run, timeouts_s={"lock_wait_s": 0.1})
        live = {"x": torch.zeros(100)}
        found = looks.restore(live, read_only=True)
        assert found is not None and found.step == 1 and live["x"].sum() == 100
        assert looks.latest_step() == 1
        assert files(run) | files(ram) == before
    with pytest.raises(tierkeep.FencedError, match=str(trains.pid)):
        looks.restore(live)
    trains.communicate("\n", 30)


def test_job_can_start_while_a_reader_is_open(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(4, STATE)
    looks = tierkeep.Checkpointer(run)
    assert looks.restore({"x": torch.zeros(100)}, read_only=True) is not None
    trains = job(run)
    assert first_line(trains) == "saved 5\n"
    trains.communicate("\n", 30)
    assert looks.latest_step() == 5


# -- closing ---------------------------------------------------------------------------------


@pytest.mark.sample(1)
@pytest.mark.parametrize("owner", ["embedded", "agent"])
def test_close_unlocks_the_run_even_if_the_object_is_still_referenced(
    run: Path, owner: str, request: pytest.FixtureRequest
) -> None:
    if owner == "agent":
        agent: Agent = request.getfixturevalue("agent")
        assert agent.process is not None
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(1, STATE)
    trains = job(run)
    assert first_line(trains) == "saved 2\n"
    trains.communicate("\n", 30)
    assert ckpt.latest_step() == 2
    with pytest.raises(tierkeep.InvalidError, match="closed"):
        ckpt.save(3, STATE)


def test_checkpointer_closed_before_first_use_stays_closed(run: Path) -> None:
    ckpt = tierkeep.Checkpointer(run)
    ckpt.close()
    with pytest.raises(tierkeep.InvalidError, match="closed"):
        ckpt.save(1, STATE)
    assert not run.exists()


# -- after a restore that failed ---------------------------------------------------------------


def test_save_after_a_failed_restore_cannot_replace_good_checkpoints(run: Path) -> None:
    with tierkeep.Checkpointer(run, every=10) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(100, STATE)
    edited = {"x": torch.zeros(75)}
    ckpt = tierkeep.Checkpointer(run, every=10)
    with pytest.raises(tierkeep.MismatchError):
        ckpt.restore(edited)
    for call in (ckpt.step, ckpt.save):  # The next cell of the notebook.
        with pytest.raises(tierkeep.InvalidError, match="the restore of step 100 failed"):
            call(101, edited)
    live = {"x": torch.zeros(100)}
    assert ckpt.restore(live) is not None
    ckpt.save(110, live)
    ckpt.close()
    assert [info.step for info in ckpt.steps() if info.complete] == [100, 110]


def test_save_stays_refused_after_a_failed_restore_despite_a_later_read_only_restore(
    run: Path,
) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(1, STATE)
    edited = {"x": torch.zeros(75)}
    ckpt = tierkeep.Checkpointer(run)
    for read_only in (False, True):
        with pytest.raises(tierkeep.MismatchError):
            ckpt.restore(edited, read_only=read_only)
    with pytest.raises(tierkeep.InvalidError, match="the restore of step 1 failed"):
        ckpt.save(2, edited)


def test_failed_restore_can_be_overridden_explicitly(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(100, STATE)
    edited = {"x": torch.zeros(75)}
    with tierkeep.Checkpointer(run, fresh=True, keep_last=1) as ckpt:
        assert ckpt.restore(edited) is None
        for step in (1, 2, 3):
            ckpt.save(step, edited).wait("disk", 30)
    # What was abandoned goes only where somebody asks for it: `tierkeep gc --abandoned`.
    assert tierkeep.load(run, 100, attempt=1)["x"].sum() == 100


# -- refused early -----------------------------------------------------------------------------


class Odd:
    """Of a class that nobody allowed."""


def test_restore_rejects_a_state_that_could_not_be_saved(run: Path) -> None:
    state: dict[str, Any] = {**STATE, "args": Odd()}
    with tierkeep.Checkpointer(run, every=1000) as ckpt:
        with pytest.raises(tierkeep.InvalidError, match="args"):
            ckpt.restore(state)
        state["args"] = vars(state["args"])
        assert ckpt.restore(state) is None


def test_existing_run_without_a_restore_is_refused_at_the_first_step(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(STATE)
        ckpt.save(5, STATE)
    with (
        tierkeep.Checkpointer(run, every=1000) as ckpt,
        pytest.raises(tierkeep.InvalidError, match="call restore"),
    ):
        ckpt.step(1, STATE)


class Quantised(torch.optim.SGD):
    """Keeps its moments in something that cannot be stored, from the first step on."""

    def step(self, closure: Any = None) -> Any:
        for param in self.param_groups[0]["params"]:
            self.state[param] = {"moment": Odd()}
        return super().step(closure)


def test_optimizer_state_is_validated_after_its_first_step(run: Path) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = Quantised(model.parameters(), lr=0.1)
    with tierkeep.Checkpointer(run, every=1000) as ckpt:
        ckpt.restore({"model": model, "optim": optimizer})
        with pytest.raises(tierkeep.InvalidError, match="optim/state/0/moment"):
            optimizer.step()
        optimizer.step()


def test_first_step_validation_does_not_disturb_other_optimizer_hooks(run: Path) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    state = {"model": model, "optim": optimizer}
    called = []
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.restore(state)
        optimizer.register_step_post_hook(lambda *_: called.append(1))
        for step in (1, 2):
            model(torch.ones(1, 2)).sum().backward()
            optimizer.step()
            ckpt.save(step, state)
    assert called == [1, 1]


# -- signals -----------------------------------------------------------------------------------


def test_stack_dump_signal_handler_keeps_working(run: Path) -> None:
    script = """
        import faulthandler, os, signal, sys, tierkeep
        faulthandler.register(signal.SIGUSR1)
        with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
            ckpt.restore({"n": 0})
            assert not ckpt.stop_requested()
            os.kill(os.getpid(), signal.SIGUSR1)
            print("stops" if ckpt.stop_requested() else "goes on")
            os.kill(os.getpid(), signal.SIGUSR2)
            print("stops" if ckpt.stop_requested() else "goes on")
    """
    command = [sys.executable, "-c", textwrap.dedent(script), str(run)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout == "goes on\nstops\n", done.stderr
    assert "most recent call first" in done.stderr
