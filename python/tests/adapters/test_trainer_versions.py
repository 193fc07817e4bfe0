"""What the Trainer's releases do differently does not change a checkpoint."""

from __future__ import annotations

import contextlib

import pytest
from same import fingerprint
from test_transformers import Kill, Killed, killed, make
from transformers import EarlyStoppingCallback, Trainer

import tierkeep
import tierkeep.transformers
from tierkeep.transformers import CheckpointCallback


@pytest.mark.slow
def test_best_model_is_not_saved_as_the_last_step(run, tmp_path):
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "greater_is_better": True}
    last = make(tmp_path / "last", 0, **options)
    last.train()
    callback = CheckpointCallback(run, every=100)
    best = make(tmp_path / "best", 0, callback, load_best_model_at_end=True, **options)
    best.train(resume_from_checkpoint=callback.newest(best))
    assert fingerprint(best.model) != fingerprint(last.model)
    final = fingerprint(best.model)
    best.model.load_state_dict(tierkeep.load(run)["model"])
    assert fingerprint(best.model) == final
    best.model.load_state_dict(tierkeep.load(run, step=last.state.global_step)["model"])
    assert fingerprint(best.model) == fingerprint(last.model)


@pytest.mark.slow
def test_checkpoint_without_the_running_loss_resumes(run, tmp_path, monkeypatch):
    """Earlier releases of tierkeep wrote these under transformers 4."""
    baseline = make(tmp_path / "baseline", 0)
    baseline.train()
    with monkeypatch.context() as patch:
        patch.setattr("tierkeep.transformers._compat.RunningLoss.get", lambda _: None)
        killed(run, tmp_path / "out", 5)
    callback = CheckpointCallback(run)
    trainer = make(tmp_path / "out", 1, callback)
    trainer.train(resume_from_checkpoint=callback.newest(trainer))
    assert fingerprint(trainer.model) == fingerprint(baseline.model)


def test_finished_job_is_recognized_under_a_renamed_training_loop(run, tmp_path, monkeypatch):
    loop = Trainer._inner_training_loop
    monkeypatch.setattr(loop, "__code__", loop.__code__.replace(co_name="_fast_loop"))
    for _ in range(2):
        trainer = make(tmp_path / "out", 0, EarlyStoppingCallback(1, 100))
        trainer.train(resume_from_checkpoint=CheckpointCallback(run).newest(trainer))
        assert trainer.state.global_step == 4


def test_trainer_without_a_replaced_method_is_refused_at_the_start(run, tmp_path, monkeypatch):
    monkeypatch.delattr(Trainer, "_load_best_model")
    with pytest.raises(tierkeep.InvalidError, match=r"has no Trainer\._load_best_model"):
        CheckpointCallback(run).newest(make(tmp_path / "out", 0))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ["finishes", "raises", "never trains"])
def test_close_leaves_no_patch_behind(run, tmp_path, ending):
    killed(run, tmp_path / "out", 3)
    callback = CheckpointCallback(run)
    trainer = make(tmp_path / "out", 0, Kill(4 if ending == "raises" else 0), max_steps=4)
    path = callback.newest(trainer)
    with contextlib.closing(callback.ckpt), contextlib.suppress(Killed):
        if ending != "never trains":
            trainer.train(resume_from_checkpoint=path)
    for owner in (trainer, trainer.callback_handler):
        assert not [name for name in vars(owner) if callable(getattr(type(owner), name, None))]
