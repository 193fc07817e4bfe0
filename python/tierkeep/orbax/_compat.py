"""The private names of Orbax that tierkeep uses."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from tierkeep._base.settings._versions import expect_names
from tierkeep._job.patches import replaced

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


def wrap_deleter(manager: Any, wrap: Callable[[Any, Any], Any]) -> None:
    """Replaces the object that deletes the manager's directories with `wrap(it, manager)`."""
    effect = "Orbax may delete the only step that would survive the loss of this machine"
    expect_names("orbax-checkpoint", manager, "_checkpoint_deleter", effect=effect)
    if hasattr(manager, "_checkpoint_deleter"):
        manager._checkpoint_deleter = wrap(manager._checkpoint_deleter, manager)


def filter_listed_steps(cls: Any, keep: Callable[[Any, list[Any]], list[Any]]) -> None:
    """Passes the steps that a manager finds in its directory through `keep(manager, infos)`."""
    effect = "Orbax may try to resume from a step that was lost with its machine"
    expect_names("orbax-checkpoint", cls, "_load_checkpoint_infos", effect=effect)
    if (load := getattr(cls, "_load_checkpoint_infos", None)) is not None:
        cls._load_checkpoint_infos = lambda it, *args, **more: keep(it, load(it, *args, **more))


def options_of(manager: Any) -> Any:
    return manager._options


def step_name(manager: Any, step: int) -> str:
    return str(manager._step_name_format.build_name(step))


def keeping_all_steps(manager: Any) -> contextlib.AbstractContextManager[None]:
    """A block in which a save deletes no older step."""
    return replaced(manager, _get_old_steps_to_remove=list)


def has_one_unnamed_item(manager: Any) -> bool:
    return bool(manager._default_item.get())


def args_classes(manager: Any, item: str) -> Any:
    """The classes of `CheckpointArgs` that save and restore `item`."""
    from orbax.checkpoint import checkpoint_manager

    return checkpoint_manager._get_args_for_key(manager._checkpointer.handler, item)


def handler_of(manager: Any, item: str, args: Any) -> Any:
    return manager._checkpointer.handler._get_or_set_handler(item, args)


def manager_of(checkpointer: Any) -> Any:
    """The `CheckpointManager` inside a `Checkpointer` of v1."""
    return checkpointer._manager


def current_context(checkpointer: Any = None) -> Any:
    """The context of v1 that the caller is in, or else the one that `checkpointer` was given."""
    from orbax.checkpoint.experimental.v1._src.context.context import get_context

    return get_context(None if checkpointer is None else checkpointer._context)


def handler_modules() -> tuple[Any, Any]:
    """The modules `registration` and `types` of v1. Raises `ImportError` if one that attaching
    needs has moved.
    """
    import orbax.checkpoint.experimental.v1._src.context.context  # noqa: F401
    from orbax.checkpoint.experimental.v1._src.handlers import registration, types

    return registration, types


def tree_metadata(tree: Any) -> Any:
    """Wraps a tree of arrays' metadata as `item_metadata` returns it."""
    from orbax.checkpoint._src.metadata.tree import build_default_tree_metadata

    return build_default_tree_metadata(tree)


def has_preemption_service() -> bool:
    """Whether JAX lets its processes agree on a step to stop at."""
    return sys.modules["jax._src.distributed"].global_state.preemption_sync_manager is not None


def before_threads_end(call: Callable[..., None], *args: Any) -> None:
    """Like `atexit.register`, whose handlers run after Orbax's thread pools have ended."""
    threading._register_atexit(call, *args)  # type: ignore[attr-defined]
