"""The private names of Orbax that tierkeep uses."""

from __future__ import annotations

from typing import Any

from tierkeep._settings._versions import expect_names

#: Without the first two, attaching fails at once. The others belong to the older form of arguments,
#: to items that are no trees, to v1's context, and to Python's `threading`.
_UNCHECKED = (
    *("_options", "_manager", "_default_item", "_get_args_for_key", "_checkpointer"),
    *("_get_or_set_handler", "_context", "_register_atexit"),
)


def check_manager(manager: Any) -> None:
    """Warns if a `CheckpointManager` lacks a name that tierkeep needs only later."""
    names = ("_step_name_format", "_get_old_steps_to_remove")
    effect = "a rollback or the end of the job may fail"
    expect_names("orbax-checkpoint", manager, *names, effect=effect)
