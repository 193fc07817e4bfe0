"""The Orbax integration.

    with ocp.CheckpointManager("/ckpt/gpt", options=options) as manager:
        manager.save(step, args=tierkeep.orbax.Save(state))
        state = manager.restore(step, args=tierkeep.orbax.Restore(abstract_state))

and in Orbax's new API, `orbax.checkpoint.experimental.v1`:

    with ocp.training.Checkpointer("/ckpt/gpt", context=tierkeep.orbax.context()) as checkpointer:
        checkpointer.save(step, state)
        state = checkpointer.load(step, abstract_state)

Orbax decides when to save and which steps stay, and commits a step by renaming its directory. This
directory has one small file, which names a run of tierkeep (`/ckpt/gpt/tierkeep/default`) and a
step in it. The arrays are in the run. As in every save, they are copied into RAM once, with
checksums, and from there to the other tiers. A `tierkeep.Checkpointer` and `tierkeep.load` can read
them too. Orbax commits a step only after the checkpoint of all processes is complete in the run.
The run keeps what Orbax has committed until Orbax deletes it.
"""

from tierkeep._base.settings import _versions

with _versions.importing(__name__, "orbax-checkpoint", "jax"):
    from tierkeep.orbax import _lost
    from tierkeep.orbax._handler import Handler, Restore, Save
    from tierkeep.orbax._next import PyTreeHandler, context
    from tierkeep.orbax._steps import close_all

__all__ = ["Handler", "PyTreeHandler", "Restore", "Save", "close_all", "context"]

_lost.guard()
