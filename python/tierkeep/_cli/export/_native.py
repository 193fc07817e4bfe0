"""`export --state --format native`: a step of an attached run, as its framework would write it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from tierkeep._cli.export._stored import TaskCheckpoint
from tierkeep.errors import InvalidError


def write(stored: TaskCheckpoint, folder: Path, task: dict[str, Any]) -> None:
    """Imports only the library that the step needs."""
    step = f"step {task['step']} of {task['run']}"
    if stored.manager is None:
        raise InvalidError(
            f"{step} was not saved beside a checkpoint manager of torchtitan, MaxText or Orbax, so "
            "it has no native format: leave out --format native"
        )
    if stored.manager == "megatron":
        raise InvalidError(
            f"{step} has the shards of Megatron-LM, and only Megatron can put them together: start "
            f"the job under tierkeep with --ckpt-step {task['step']} --ckpt-convert-format "
            "torch_dist --ckpt-convert-save FOLDER"
        )
    if stored.manager == "orbax":
        from tierkeep._cli.export import _native_orbax

        _native_orbax.write(stored, folder)
    else:
        from tierkeep._cli.export import _native_torchtitan

        _native_torchtitan.write(stored, folder)
    if stored.has_second_manager:
        print(
            f"note: the job had a second checkpoint manager, whose state is not in {step}: to "
            "resume, you also need that manager's own checkpoint of this step",
            file=sys.stderr,
        )
