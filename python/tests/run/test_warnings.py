"""Unsaved steps, unseen signals and wrong arguments are reported."""

from __future__ import annotations

import inspect
import logging
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from agents import COMMAND
from polling import until_idle
from processes import ended, python

import tierkeep

STATE = {"w": np.zeros(4)}
NUMBERS = [
    name
    for name, argument in inspect.signature(tierkeep.Checkpointer).parameters.items()
    if argument.annotation.startswith(("int", "float"))
]


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def train(run, last, **options):
    ckpt = tierkeep.Checkpointer(run, every=10)
    found = ckpt.restore(STATE, **options)
    for step in range(found.step if found else 0, last):
        ckpt.step(step + 1, STATE)
    return ckpt


def test_close_reports_once_that_a_restart_repeats_steps(run, capfd):
    for last in (29, 25):
        train(run, last).close()
        line = f"step {last} is stored for load and export, but a restart resumes from step 20"
        assert capfd.readouterr().err.count(line) == 1


def test_close_names_the_step_to_resume_from_after_a_rollback(run, capfd):
    with train(run, 20) as ckpt:
        ckpt.save(21, STATE).wait("disk")
        ckpt.save(30, STATE).wait("disk")
        ckpt.restore(STATE, step=21, rollback=True)
        ckpt.step(22, STATE)
    assert "a restart resumes from step 21" in capfd.readouterr().err


def test_close_warns_of_a_skipped_last_step(run, caplog):
    job = {"world_size": 2, "attempt_id": "a" * 32, "busy": "skip", "slots": 2}
    first, second = (tierkeep.Checkpointer(run, rank=rank, **job) for rank in (0, 1))
    for ckpt in (first, second):
        ckpt.restore(STATE)
    until_idle(first, second)  # Or a save is skipped because its slot is being prepared.
    for ckpt in (first, second):  # Rank 0 is ahead, so both of its slots are in use at step 3.
        for step in (1, 2):
            ckpt.step(step, STATE)
        assert ckpt.step(3, STATE).progress().skipped
    with ThreadPoolExecutor() as pool:
        list(pool.map(tierkeep.Checkpointer.close, (first, second)))
    assert caplog.text.count("reached step 3, but the next start begins at step 2") == 1


def test_close_is_quiet_if_the_last_step_is_saved(run, caplog):
    train(run, 20).close()
    train(run, 20).close()
    with train(run, 25) as ckpt:
        ckpt.save(25, STATE)
    assert warnings(caplog) == []


@pytest.mark.slow
def test_core_warning_reaches_logging_and_the_command_once(run, caplog):
    def errors_of_ls():
        return subprocess.run([COMMAND, "ls", run], capture_output=True, text=True).stderr

    with train(run, 10) as ckpt:
        ckpt.save(10, STATE, metrics={"loss": 1.0})
    assert warnings(caplog) == [] and "warning" not in errors_of_ls()
    [note] = (path for path in run.glob("_notes/**/*") if path.is_file())
    note.write_text("damaged")
    script = "import sys, tierkeep; tierkeep.steps(sys.argv[1]); tierkeep.steps(sys.argv[1])"
    assert ended(python(script, run))[2].count(note.name) == 1
    assert errors_of_ls().count(note.name) == 1


def test_stop_requested_in_a_thread_warns_once_and_its_advice_works(run, caplog):
    with tierkeep.Checkpointer(run) as ckpt, ThreadPoolExecutor(1) as pool:
        assert not any(pool.submit(ckpt.stop_requested).result() for _ in range(2))
        ckpt.stop_requested()
        signal.raise_signal(signal.SIGUSR1)
        assert pool.submit(ckpt.stop_requested).result()
    [warning] = warnings(caplog)
    assert "once on the main thread" in warning


def test_restore_refuses_a_step_or_a_path_as_its_state(run):
    with train(run, 10) as ckpt:
        for wrong in (10, np.int64(10), run, str(run)):
            with pytest.raises(tierkeep.InvalidError, match="must be the state to fill"):
                ckpt.restore(wrong)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*NUMBERS, "ranks", "timeouts_s"])
def test_invalid_number_error_names_its_argument(run, name):
    for wrong in (-1, "many", [0.5]):
        with pytest.raises((TypeError, tierkeep.InvalidError), match=rf"^{name}\b"):
            tierkeep.Checkpointer(f"file://{run}", disk=run.parent / "disk", **{name: wrong})


def test_negative_step_is_named_in_the_error(run):
    with tierkeep.Checkpointer(run) as ckpt:
        for call in (ckpt.pin, ckpt.unpin, lambda step: ckpt.restore(STATE, step=step)):
            with pytest.raises(tierkeep.InvalidError, match="step = -1"):
                call(-1)


@pytest.mark.parametrize("options", [{}, {"read_only": True}, {"include": ["w"]}], ids=str)
def test_restore_refuses_cycles_and_excessive_depth(run, options):
    train(run, 10).close()
    cycle, deep = dict(STATE), STATE
    cycle["all"] = cycle
    for _ in range(2000):
        deep = {"a": deep}
    for state, message in ((cycle, "contains itself"), (deep, "nested deeper")):
        with tierkeep.Checkpointer(run) as ckpt, pytest.raises(ValueError, match=message):
            ckpt.restore(state, **options)
