"""Lets DeepSpeed save to a run of tierkeep and resume from it.

    engine, *_ = deepspeed.initialize(...)
    tierkeep.deepspeed.attach(engine, "/ckpt/gpt", own={"rng": tierkeep.Rng()})
    _, client_state = tierkeep.deepspeed.resume(engine, "/ckpt/gpt")
    ...
    engine.save_checkpoint("/ckpt/gpt")     # as before

What a rank saves between DeepSpeed's `create` and `commit` is its shard of one checkpoint. The
shard is copied into RAM once, with checksums, before `save_checkpoint` returns, and no torch file
is written. The checkpoint is complete when the shards of all ranks are there. tierkeep calls no
collective for this (DeepSpeed's `save_checkpoint` has two barriers of its own).

DeepSpeed looks for names on the file system. So the directory that it is given has DeepSpeed's
`latest`, and for each tag small files that say where the data is. These files stay after the run
has deleted the step: `tierkeep ls` shows which steps exist. DeepSpeed's own scripts read torch
files: `export` writes them.
"""

from tierkeep._base.settings import _versions

with _versions.importing(__name__, "torch", "deepspeed"):
    from tierkeep.deepspeed._engine import CheckpointEngine, attach, resume
    from tierkeep.deepspeed._reading import export

__all__ = ["CheckpointEngine", "attach", "export", "resume"]
