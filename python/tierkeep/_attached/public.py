"""`tierkeep.attach`."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import sys
from typing import Any

from tierkeep._base.settings._address import absolute, run_key
from tierkeep.errors import InvalidError


def attach(
    destination: str | os.PathLike[str],
    *,
    folder: str | os.PathLike[str] | None = None,
    **options: Any,
) -> None:
    """Makes the checkpoint manager of torchtitan or Orbax, or the trainer of Megatron-LM, also save
    to all of tierkeep's tiers. The command `tierkeep run` does the same without a change to the
    script.

        import orbax.checkpoint as ocp

        tierkeep.attach("gs://bucket/llama")
        manager = ocp.CheckpointManager(...)

    Call `attach` on all ranks, after you have imported the framework and before the framework's
    checkpoint manager is created.

    The manager still writes its own checkpoints too. At each start, the job resumes from the
    manager's newest checkpoint or from tierkeep's, whichever is newer. After SIGTERM, the manager's
    `save` stores the current step, and exits the process with the code 143.

    Args:
        destination: The run's directory or bucket URL, as for `Checkpointer`. It must not be the
            manager's own folder.
        folder: If the script has several managers, pass the folder of the one that saves the full
            training state.
        options: All other keyword arguments are passed to `Checkpointer`.

    Raises:
        InvalidError: None of these frameworks has been imported, or tierkeep does not support the
            imported version.
    """
    from tierkeep._job.managers import plan

    has_titan = "torchtitan" in sys.modules
    has_orbax = "orbax.checkpoint" in sys.modules or "maxtext" in sys.modules
    has_megatron = "megatron.training.training" in sys.modules
    if not (has_titan or has_orbax or has_megatron):
        raise InvalidError(
            "import torchtitan or orbax.checkpoint before you call tierkeep.attach, or "
            "megatron.training for Megatron-LM"
        )
    if has_megatron:
        from tierkeep._attached.megatron import trainer

        trainer.patch()
    if has_titan:
        _patch_torchtitan()
    if has_orbax:
        _patch_orbax()
    options["destination"] = absolute(os.fspath(destination))
    plan.set_by_script(plan.Plan(options, None if folder is None else run_key(str(folder))))


def _patch_torchtitan() -> None:
    from tierkeep._attached import torchtitan

    for module in filter(importlib.util.find_spec, torchtitan.CLASSES):
        importlib.import_module(module)
        break
    torchtitan.patch()


@functools.cache
def _patch_orbax() -> None:
    import orbax.checkpoint as ocp
    import orbax.checkpoint.experimental.v1 as next_ocp

    from tierkeep._attached import maxtext

    _wrap_constructor(ocp.CheckpointManager, "v0")
    if hasattr(next_ocp, "training"):
        _wrap_constructor(next_ocp.training.Checkpointer, "v1")
    maxtext.patch()


def _wrap_constructor(cls: Any, generation: str) -> None:
    original = cls.__init__

    @functools.wraps(original)
    def construct(*args: Any, **kwargs: Any) -> None:
        module = importlib.import_module(f"tierkeep._attached.orbax.{generation}")
        module.construct(original, *args, **kwargs)

    cls.__init__ = construct
