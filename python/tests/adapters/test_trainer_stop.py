"""A Trainer script that a signal stops does not pass for a finished one, nor the reverse."""

import json
import signal
import time

import pytest
import torch
from same import fingerprint
from test_transformers import STEPS, all_of, data, make
from transformers import EarlyStoppingCallback, TrainerCallback

import tierkeep
from tierkeep._job.stop_rules import StopRules
from tierkeep.transformers import CheckpointCallback


class Preempt(TrainerCallback):
    def __init__(self, at):
        self.at = at

    def on_step_begin(self, args, state, control, **more):
        if state.global_step + 1 == self.at:
            signal.raise_signal(signal.SIGTERM)


def train(keeper, out, at=None, *callbacks, **options):
    trainer = make(out, 0, keeper, Preempt(at), *callbacks, **options)
    trainer.train(resume_from_checkpoint=keeper.newest(trainer))
    return trainer


@pytest.mark.slow
@pytest.mark.parametrize("when", ["in a notebook", "in the last step", "twice"])
def test_ctrl_c_always_ends_the_script_and_interrupts_again_afterwards(
    run, tmp_path, monkeypatch, when
):
    class Press(TrainerCallback):
        def on_step_begin(self, args, state, control, **more):
            if state.global_step + 1 == at:
                for _ in range(1 + (when == "twice")):
                    signal.raise_signal(signal.SIGINT)

    at = STEPS if when == "in the last step" else 3
    if when == "in a notebook":
        monkeypatch.setattr("sys.ps1", ">>> ", raising=False)
    keeper = CheckpointCallback(run, every=1)
    with pytest.raises(SystemExit if when == "in the last step" else KeyboardInterrupt):
        train(keeper, tmp_path / "out", None, Press(), max_steps=STEPS)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert when == "twice" or tierkeep.latest_step(run) == at
    assert train(keeper, tmp_path / "out", max_steps=STEPS).state.global_step == STEPS


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, STEPS, STEPS + 2])
@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_stopped_job_exits_and_calls_only_the_hooks_of_an_undisturbed_one(
    run, tmp_path, at, strategy
):
    def recorder(calls):
        names = (name for name in vars(TrainerCallback) if name.startswith("on_"))
        hooks = {name: lambda *_, name=name, **__: calls.append(name) for name in names}
        return type("Recorder", (TrainerCallback,), hooks)()

    options = {"eval_strategy": strategy, "save_strategy": strategy, "logging_strategy": strategy}
    options["load_best_model_at_end"] = True
    (plain := make(tmp_path / "plain", 0, recorder(expected := []), **options)).train()
    result = all_of(plain)
    keeper, calls = CheckpointCallback(run, every=100), []
    trainer = make(tmp_path / "out", 0, recorder(calls), keeper, Preempt(at), **options)
    with pytest.raises(SystemExit, match="143"):
        trainer.train(resume_from_checkpoint=keeper.newest(trainer))
    assert calls == expected[: len(calls)]
    assert keeper.stopped and tierkeep.latest_step(run) == at
    assert all_of(train(keeper, tmp_path / "out", **options)) == result


@pytest.mark.slow
def test_script_that_handles_the_stop_also_gets_ctrl_c(run, tmp_path):
    press = TrainerCallback()
    press.on_step_begin = lambda *_, **__: signal.raise_signal(signal.SIGINT)
    trainer = train(keeper := CheckpointCallback(run, exit_on_stop=False), tmp_path, None, press)
    assert keeper.stopped and tierkeep.latest_step(run) == trainer.state.global_step == 1


@pytest.mark.slow
@pytest.mark.parametrize(("last", "patience"), [(3 * STEPS, 100), (4, 1)])
def test_signal_in_the_last_step_is_a_finished_run(run, tmp_path, last, patience):
    early = EarlyStoppingCallback(patience, early_stopping_threshold=100)
    trainer = train(CheckpointCallback(run, every=100), tmp_path / "out", last, early)
    assert trainer.state.global_step == last
    trainer.save_model(tmp_path / "final")
    assert (tmp_path / "final/model.safetensors").exists()


@pytest.mark.slow
def test_stop_within_an_epoch_leaves_the_trainers_checkpoints_alone(run, tmp_path):
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    (undisturbed := make(tmp_path / "undisturbed", 0, **options)).train()
    expected = all_of(undisturbed)
    keeper = CheckpointCallback(run, every=100, exit_on_stop=False)
    train(keeper, tmp_path / "out", STEPS + 2, **options)
    assert keeper.stopped
    assert [path.name for path in tmp_path.glob("out/*")] == [f"checkpoint-{STEPS}"]
    assert all_of(train(keeper, tmp_path / "out", **options)) == expected


class StopAt(TrainerCallback):
    def __init__(self, at):
        self.at = at

    def on_step_end(self, args, state, control, **more):
        control.should_training_stop |= state.global_step == self.at


class FinishAt(StopAt):
    def on_step_end(self, args, state, control, **more):
        if state.global_step == self.at:
            self.tierkeep_finished = control.should_training_stop = True


class PauseEachEpoch(TrainerCallback):
    def on_epoch_end(self, args, state, control, **more):
        control.should_training_stop = True


class ShortEpochs(TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        control.should_epoch_stop = True


class TimeLimit(TrainerCallback):
    def __init__(self, seconds):
        self.seconds = seconds

    def on_train_begin(self, args, state, control, **more):
        self.begun = time.monotonic()

    def on_step_end(self, args, state, control, **more):
        control.should_training_stop |= time.monotonic() - self.begun >= self.seconds


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(data())


BEST = {"save_strategy": "steps", "save_steps": 2, "load_best_model_at_end": True}
#: The callbacks and the arguments of a job that ends later for a greater `n`.
ENDINGS = {
    "max_steps": lambda n: ([], {"max_steps": 5 + n}),
    "epochs": lambda n: ([], {"num_train_epochs": n / 2}),
    "patience": lambda n: ([EarlyStoppingCallback(n, 100), TimeLimit(1e9)], {}),
    "best model": lambda n: ([EarlyStoppingCallback(n, 100)], BEST),
    "callback": lambda n: ([FinishAt(4 + n)], {"max_steps": 9 + n}),
    "stream": lambda n: ([FinishAt(1 + n)], {"max_steps": 9 + n}),
}


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ENDINGS)
def test_finished_job_trains_again_only_with_a_higher_limit(run, tmp_path, caplog, capsys, ending):
    def job(n, keeper=None):
        callbacks, options = ENDINGS[ending](n)
        trainer = make(tmp_path / ("out" if keeper else f"plain-{n}"), 0, *callbacks, **options)
        if ending == "stream":
            trainer.train_dataset = Stream()
        trainer.train(resume_from_checkpoint=keeper and keeper.newest(trainer))
        return trainer.state.global_step, fingerprint([trainer.model, torch.get_rng_state()])

    expected = job(1)
    for restarts in range(5 if ending == "max_steps" else 2):
        assert job(1, CheckpointCallback(run, every=100)) == expected
        notice = "no step is left" if ending in ("max_steps", "epochs") else "has stopped early"
        assert capsys.readouterr().err.count(notice) == min(restarts, 1)
    assert "in a row" not in caplog.text
    assert job(3, CheckpointCallback(run, every=100))[0] == job(3)[0] > expected[0]


@pytest.mark.slow
def test_job_whose_epochs_end_early_is_finished_after_the_last_one(run, tmp_path):
    for _ in range(2):
        trainer = train(CheckpointCallback(run), tmp_path / "out", None, ShortEpochs())
        assert trainer.state.global_step == 3


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("is_stream", [False, True])
def test_paused_job_continues_until_it_stops_early(run, tmp_path, caplog, is_stream):
    def job(keeper, *more):
        trainer = make(tmp_path / "out", 0, EarlyStoppingCallback(5, 100), *more, max_steps=20)
        if is_stream:
            trainer.train_dataset = Stream()
        trainer.train(resume_from_checkpoint=keeper and keeper.newest(trainer))
        return trainer.state.global_step, fingerprint(trainer.model)

    starts = [job(CheckpointCallback(run, every=100), PauseEachEpoch()) for _ in range(4)]
    assert [step for step, _ in starts] == [5, 10, 12, 12]
    assert starts[-1] == job(None)
    assert caplog.text.count("tierkeep_finished") == 2


@pytest.mark.slow
def test_signal_does_not_finish_a_job_whose_callback_always_has_the_attribute(run, tmp_path):
    stopper = StopAt(4)
    stopper.tierkeep_finished = True
    keeper = CheckpointCallback(run, exit_on_stop=False)
    steps = [train(keeper, tmp_path, at, stopper).state.global_step for at in (2, None, None)]
    assert steps == [2, 4, 4]


@pytest.mark.slow
@pytest.mark.parametrize("pause", [3, 100])
def test_record_of_an_earlier_release_counts_only_for_early_stopping(
    run, tmp_path, monkeypatch, pause
):
    def job():
        callbacks = EarlyStoppingCallback(2, 100), StopAt(pause)
        return train(CheckpointCallback(run), tmp_path, None, *callbacks).state.global_step

    numbers = sorted(vars(EarlyStoppingCallback(2, 100)).items())
    stoppers = [["EarlyStoppingCallback", numbers], ["StopAt", [["at", pause]]]]
    with monkeypatch.context() as released:
        released.setattr(StopRules, "record", lambda *_: json.dumps([[-1, 3], stoppers]))
        assert job() == min(pause, 6)
    assert job() == 6


@pytest.mark.slow
def test_interrupted_job_keeps_its_patience_with_the_trainers_defaults(run, tmp_path):
    def job(keeper, *more):
        early = EarlyStoppingCallback(3, 100)
        trainer = make(
            tmp_path / "out", 0, early, *more, restore_callback_states_from_checkpoint=False
        )
        trainer.train(resume_from_checkpoint=keeper and keeper.newest(trainer))
        return trainer.state.global_step, fingerprint(trainer.model)

    expected = job(None)
    job(CheckpointCallback(run), StopAt(expected[0] - 1))
    assert job(CheckpointCallback(run)) == expected


def test_early_stop_is_recognized_in_the_trainers_own_checkpoint(run, tmp_path):
    (first := make(tmp_path / "out", 0, EarlyStoppingCallback(1, 100), **BEST)).train()
    early = EarlyStoppingCallback(1, 100)
    again = train(CheckpointCallback(run), tmp_path / "out", None, early, **BEST)
    assert again.state.global_step == first.state.global_step


@pytest.mark.slow
def test_job_that_its_time_limit_has_stopped_continues(run, tmp_path):
    for step in (1, 2):
        trainer = train(CheckpointCallback(run), tmp_path / "out", None, TimeLimit(0))
        assert trainer.state.global_step == step
