"""The rules of `Job` and its status lines, without a framework."""

from __future__ import annotations

import logging
import signal

import processes
import pytest

import tierkeep
from tierkeep._job import decisions, job
from tierkeep._job.decisions import Origin
from tierkeep._run import _stop


@pytest.mark.parametrize(
    ("ours", "native", "facts", "origin"),
    [
        (None, [None], {}, Origin.FRESH),
        (None, [5, None], {}, Origin.FRESH),
        (None, [5], {}, Origin.NATIVE),
        (7, [5], {}, Origin.OURS),
        (7, [9], {}, Origin.NATIVE),
        (7, [9, 5], {}, Origin.OURS),
        (7, [7], {}, Origin.OURS),
        (7, [7], {"is_native": False}, Origin.NATIVE),
        (7, [9], {"abandoned": [9]}, Origin.OURS),
        (None, [9], {"abandoned": [9]}, Origin.FRESH),
        (7, [5], {"needs_native": True}, Origin.NATIVE),
    ],
)
def test_start_takes_the_newest_step_that_all_ranks_can_load(ours, native, facts, origin):
    assert decisions.origin(ours, native, **facts) is origin


def test_exit_code_is_143_for_every_signal_but_ctrl_c():
    received = (None, signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)
    assert list(map(decisions.exit_code, received)) == [143, 143, 143, 130]


@pytest.mark.parametrize("saves_in_a_later_hook", [False, True])
def test_steps_to_keep_are_saved_between_the_scheduled_ones(run, saves_in_a_later_hook):
    with tierkeep.Checkpointer(run, every=4, keep_every=10) as ckpt:
        ckpt.restore({"weight": 0})
        training = job.Job(ckpt)
        actions = {
            step: training.after_step(step, before=step - 1 if saves_in_a_later_hook else None)
            for step in range(1, 21)
        }
    saved = [step for step, action in actions.items() if action is decisions.Action.SAVE]
    assert saved == [4, 8, 10, 12, 16, 20]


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


SIGNALS_ITSELF = """
import signal, sys, tierkeep

class Counter:
    steps = 0
    def state_dict(self):
        if self.steps == 3:  # This is the last save.
            signal.raise_signal(signal.Signals[sys.argv[2]])
        return {"steps": self.steps}
    def load_state_dict(self, saved):
        self.steps = saved["steps"]

counter = Counter()
with tierkeep.Checkpointer(sys.argv[1], every=100) as ckpt:
    for step in ckpt.loop({"counter": counter}, 9):
        counter.steps += 1
        if step == 3:
            signal.raise_signal(signal.SIGUSR1)
"""


@pytest.mark.parametrize("second", ["SIGTERM", "SIGUSR1"])
def test_second_signal_does_not_interrupt_the_last_save(run, second):
    code, _, log = processes.ended(processes.python(SIGNALS_ITSELF, run, second))
    assert code == 143, log
    assert tierkeep.load(run)["counter"] == {"steps": 3}


def test_stop_of_a_loop_keeps_the_steps_of_a_second_checkpointer(run, tmp_path):
    def train():
        model = {"weight": 0}
        average = {"weight": 0}
        with (
            tierkeep.Checkpointer(tmp_path / "average", every=1) as other,
            tierkeep.Checkpointer(run, every=100) as ckpt,
        ):
            other.restore(average)
            for step in ckpt.loop(model, 5):
                model["weight"] += 1
                average["weight"] += model["weight"]
                other.step(step, average)
                if step == 3:
                    signal.raise_signal(signal.SIGTERM)
        return model["weight"], average["weight"]

    with pytest.raises(SystemExit, match="143"):
        train()
    _stop.forget()
    assert train() == (5, 15)


REPORTS_ALONE = """
import sys, torch, tierkeep

torch.distributed.init_process_group("gloo")
state = {"weight": torch.zeros(1)}
with tierkeep.Checkpointer(sys.argv[1], every=4) as ckpt:
    loop = ckpt.loop(state, int(sys.argv[2]))
    for step in loop:
        state["weight"] += 1
        torch.distributed.barrier()
        if step % 4 == 3 and ckpt.rank == int(sys.argv[3]):
            loop.report(loss=1 / step)
print(loop.start, int(state["weight"]))
"""


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("reporter", [0, 1])
def test_report_on_one_rank_only_neither_hangs_nor_loses_a_step(run, reporter):
    logs = []
    for start, total in [(0, 8), (8, 12)]:
        ranks = processes.start(2, REPORTS_ALONE, run, total, reporter)
        for code, out, log in list(map(processes.ended, ranks)):
            assert (code, out.split()) == (0, [str(start), str(total)]), log
            logs.append(log)
    assert logs[reporter].count("call report on every rank") == 1, logs
