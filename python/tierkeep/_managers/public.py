"""`tierkeep.attach`."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import sys
from typing import Any

from tierkeep._settings._address import absolute, run_key
from tierkeep.errors import InvalidError


def attach(
    destination: str | os.PathLike[str],
    *,
    folder: str | os.PathLike[str] | None = None,
    **options: Any,
) -> None:
    """Adds all tiers to the checkpoint manager of torchtitan or Orbax, as `tierkeep run` does.

        import orbax.checkpoint as ocp

        tierkeep.attach("gs://bucket/llama")
        manager = ocp.CheckpointManager(...)

    Call it on all ranks, after the framework is imported and before its manager is created. The
    manager goes on writing its own checkpoints, and a start resumes from the newer of the two.
    After SIGTERM, the manager's `save` stores the step and exits with 143.

    Args:
        destination: the run, as for `Checkpointer`. It must not be the manager's own folder.
        folder: the folder of the manager that has the whole training state, if there are several.
        options: passed to `Checkpointer`. The defaults are `every="auto"` and `replicas=1`.

    Raises:
        InvalidError: neither framework is imported, or its release is not supported.
    """
    from tierkeep._managers import plan

    has_titan = "torchtitan" in sys.modules
    has_orbax = "orbax.checkpoint" in sys.modules or "maxtext" in sys.modules
    if not (has_titan or has_orbax):
        raise InvalidError("import torchtitan or orbax.checkpoint before you call tierkeep.attach")
    if has_titan:
        _patch_torchtitan()
    if has_orbax:
        _patch_orbax()
    options["destination"] = absolute(os.fspath(destination))
    plan.set_by_script(plan.Plan(options, None if folder is None else run_key(str(folder))))


def _patch_torchtitan() -> None:
    from tierkeep._managers import torchtitan

    for module in filter(importlib.util.find_spec, torchtitan.CLASSES):
        importlib.import_module(module)
        break
    torchtitan.patch()


@functools.cache
def _patch_orbax() -> None:
    import orbax.checkpoint as ocp
    import orbax.checkpoint.experimental.v1 as next_ocp

    from tierkeep._managers import maxtext

    _wrap_constructor(ocp.CheckpointManager, "v0")
    if hasattr(next_ocp, "training"):
        _wrap_constructor(next_ocp.training.Checkpointer, "v1")
    maxtext.patch()


def _wrap_constructor(cls: Any, generation: str) -> None:
    original = cls.__init__

    @functools.wraps(original)
    def construct(*args: Any, **kwargs: Any) -> None:
        module = importlib.import_module(f"tierkeep._managers.orbax.{generation}")
        module.construct(original, *args, **kwargs)

    cls.__init__ = construct
