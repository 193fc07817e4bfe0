"""tierkeep under the Trainer of Hugging Face transformers: frequent saves beside the Trainer's own.

    keeper = tierkeep.transformers.CheckpointCallback("/ckpt/gpt", every=50)
    trainer = Trainer(..., callbacks=[keeper])
    trainer.train(resume_from_checkpoint=keeper.newest(trainer))

`newest` returns a path for `resume_from_checkpoint`: that of the run's newest checkpoint or of the
Trainer's own newest one, whichever is newer. On a fresh run it returns None.
"""

from tierkeep._base.settings import _versions

with _versions.importing(__name__, "torch", "transformers", "accelerate"):
    from tierkeep.transformers._callback import CheckpointCallback

__all__ = ["CheckpointCallback"]
