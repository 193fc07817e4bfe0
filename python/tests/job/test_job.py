"""The rules of `Job` and its status lines, without a framework."""

from __future__ import annotations

import logging
import signal

import pytest

import tierkeep
from tierkeep._job import decisions, defaults
from tierkeep._job.decisions import Action


@pytest.mark.parametrize(
    ("is_due", "is_asked", "has_gradients", "ranks", "action"),
    [
        (False, False, False, 1, Action.CONTINUE),
        (True, False, True, 2, Action.SAVE),
        (False, True, False, 1, Action.SAVE_AND_STOP),
        (False, True, True, 1, Action.CONTINUE),
        (True, True, True, 1, Action.SAVE),
        (False, True, True, 2, Action.SAVE_AND_STOP),
    ],
)
def test_only_a_single_rank_puts_a_stop_off_for_its_gradients(
    is_due, is_asked, has_gradients, ranks, action
):
    assert action is decisions.after_step(
        is_due=is_due, is_asked_to_stop=is_asked, has_gradients=has_gradients, ranks=ranks
    )


@pytest.mark.parametrize("way", ["LOOP", "TRAINER", "LIGHTNING", "MANAGER"])
def test_all_ways_in_stop_identically_under_the_launcher(way):
    row = defaults.of(getattr(defaults, way), is_launched=True)
    assert row.stops_at_signals and row.stops_at_ctrl_c
    received = (None, signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)
    assert [128 + decisions.exit_signal(row, one) for one in received] == [143, 143, 143, 130]


def train_until_sigterm(run):
    state = {"weight": 0}
    with tierkeep.Checkpointer(run, every=5) as ckpt:
        restored = ckpt.restore(state)
        start = restored.step if restored else 0
        for step in range(start + 1, 100):
            if step == start + 7:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, state)
            if ckpt.stop_requested():
                break


@pytest.mark.parametrize("is_quiet", [False, True])
def test_script_with_its_own_loop_reports_that_it_stops_and_resumes(
    run, capsys, monkeypatch, is_quiet
):
    monkeypatch.setenv("TIERKEEP_QUIET", str(int(is_quiet)))
    train_until_sigterm(run)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"weight": 0}, read_only=True)
        ckpt.restore({"weight": 0})
    expected = [
        f"tierkeep: a signal has stopped training, and step 7 is saved in {run}. Start the same "
        "command again to resume",
        f"tierkeep: resuming {run} from step 7",
    ]
    assert capsys.readouterr().err.splitlines() == ([] if is_quiet else expected)


def test_warning_names_tierkeep_unless_the_script_formats_its_log(capsys, caplog, monkeypatch):
    logger = logging.getLogger("tierkeep")
    logger.warning("step %d is late", 1)
    assert caplog.messages == ["step 1 is late"]
    monkeypatch.setattr(logger, "propagate", False)
    logger.warning("step %d is late", 2)
    assert capsys.readouterr().err == "tierkeep: step 2 is late\n"
