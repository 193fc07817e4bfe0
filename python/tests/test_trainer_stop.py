"""A Trainer script that a signal stops does not pass for a finished one."""

import signal

import pytest
import torch
from processes import ended, python
from safetensors.torch import save_model
from test_transformers import STEPS, all_of, make
from transformers import EarlyStoppingCallback, TrainerCallback

from tierkeep._hosts import _unfinished
from tierkeep.transformers import CheckpointCallback


class Preempt(TrainerCallback):
    def __init__(self, at):
        self.at = at

    def on_step_begin(self, args, state, control, **more):
        if state.global_step + 1 == self.at:
            signal.raise_signal(signal.SIGTERM)


@pytest.fixture(autouse=True)
def own_exit_code():
    yield
    _unfinished.acknowledge()


def train(keeper, out, at=None, *callbacks, **options):
    trainer = make(out, 0, keeper, Preempt(at), *callbacks, **options)
    trainer.train(resume_from_checkpoint=keeper.newest(trainer))
    return trainer


def test_no_final_model_is_written_until_the_script_has_read_stopped(run, tmp_path):
    trainer = train(keeper := CheckpointCallback(run, every=100), tmp_path / "out", at=3)
    writers = [
        lambda path: trainer.save_model(path),
        lambda path: torch.save(trainer.model.net.state_dict(), path),
        lambda path: save_model(trainer.model, path),
        lambda path: train(CheckpointCallback(path), tmp_path / "next stage"),
    ]
    for write in writers:
        with pytest.raises(SystemExit, match="143"):
            write(tmp_path / "final")
        assert not (tmp_path / "final").exists()
    with pytest.raises(SystemExit, match="143"):
        torch.save(trainer.model, tmp_path / "pickled")
    assert keeper.stopped
    for number, write in enumerate(writers):
        write(str(tmp_path / f"partial-{number}"))
        assert (tmp_path / f"partial-{number}").exists()


@pytest.mark.parametrize(("last", "patience"), [(3 * STEPS, 100), (4, 1)])
def test_signal_in_the_last_step_is_a_finished_run(run, tmp_path, last, patience):
    early = EarlyStoppingCallback(patience, early_stopping_threshold=100)
    trainer = train(CheckpointCallback(run, every=100), tmp_path / "out", last, early)
    assert trainer.state.global_step == last
    trainer.save_model(tmp_path / "final")
    assert (tmp_path / "final/model.safetensors").exists()


def test_stop_within_an_epoch_leaves_the_trainers_checkpoints_alone(run, tmp_path):
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    (undisturbed := make(tmp_path / "undisturbed", 0, **options)).train()
    expected = all_of(undisturbed)
    train(keeper := CheckpointCallback(run, every=100), tmp_path / "out", STEPS + 2, **options)
    assert [path.name for path in tmp_path.glob("out/*")] == [f"checkpoint-{STEPS}"]
    assert all_of(train(keeper, tmp_path / "out", **options)) == expected


@pytest.mark.parametrize(
    ("ending", "code"),
    [("", 143), ("sys.exit(0)", 143), ("sys.exit(3)", 3), ("_unfinished.acknowledge()", 0)],
)
def test_stopped_script_ends_as_usual_but_not_with_success(tmp_path, ending, code):
    script = f"""
        import atexit, sys
        atexit.register(print, "handler")
        from tierkeep._hosts import _unfinished
        log = open(sys.argv[1], "w")
        log.write("buffered")
        _unfinished.guard("run", [])
        {ending}
    """
    assert ended(python(script, tmp_path / "log")) == (code, "handler\n", "")
    assert (tmp_path / "log").read_text() == "buffered"
