"""What the Trainer's releases do differently does not change a checkpoint."""

from __future__ import annotations

from same import fingerprint
from test_transformers import killed, make

import tierkeep
import tierkeep.transformers
from tierkeep.transformers import CheckpointCallback


def test_best_model_is_not_saved_as_the_last_step(run, tmp_path):
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "greater_is_better": True}
    last = make(tmp_path / "last", 0, **options)
    last.train()
    callback = CheckpointCallback(run, every=100)
    best = make(tmp_path / "best", 0, callback, load_best_model_at_end=True, **options)
    best.train(resume_from_checkpoint=callback.newest(best))
    assert fingerprint(best.model) != fingerprint(last.model)
    best.model.load_state_dict(tierkeep.load(run)["model"])
    assert fingerprint(best.model) == fingerprint(last.model)


def test_checkpoint_without_the_running_loss_resumes(run, tmp_path, monkeypatch):
    """Earlier releases of tierkeep wrote these under transformers 4."""
    baseline = make(tmp_path / "baseline", 0)
    baseline.train()
    with monkeypatch.context() as patch:
        patch.setattr("tierkeep._hosts._trainer_loop.running_loss", lambda _: None)
        killed(run, tmp_path / "out", 5)
    callback = CheckpointCallback(run)
    trainer = make(tmp_path / "out", 1, callback)
    trainer.train(resume_from_checkpoint=callback.newest(trainer))
    assert fingerprint(trainer.model) == fingerprint(baseline.model)
