"""`Handler`, `Save` and `Restore`: for `orbax.checkpoint.CheckpointManager` and `Checkpointer`."""

from __future__ import annotations

import dataclasses
import os
from typing import Any, Literal

import orbax.checkpoint as ocp
from etils import epath

from tierkeep._tierkeep import parse_address
from tierkeep.errors import InvalidError
from tierkeep.orbax import _cleanup, _runs


class Handler(ocp.AsyncCheckpointHandler):  # type: ignore[misc]
    """Saves trees of arrays to a run of tierkeep, and restores them.

        ocp.CheckpointManager("/ckpt/gpt", item_handlers=tierkeep.orbax.Handler(level="ram"))

    You need one only to change settings: without it, `Save` and `Restore` use a default one. Each
    item has its own run.

    The manager's `save` returns after the copy into RAM (with `capture="overlap"` at once: arrays
    are immutable, and a donated one keeps its memory until it is copied). The rest happens in the
    background. Orbax synchronizes the processes with barriers, and starts no save before the last
    one is committed; a `tierkeep.Checkpointer` does neither.

    Args:
        run: where the arrays go: a directory or a bucket URL; default: `<directory of the
            manager>/tierkeep/<item>`.
        level: the tier that a step must reach before Orbax commits it, `"ram"`, `"peer"`, `"disk"`
            or `"object"`; default: the most durable tier that `disk_every` and `object_every` send
            the step to. If a committed step is lost with its machine, `restore` raises. With an
            explicit level, those schedules apply only to tiers beyond it.
        timeout_s: how many seconds a save waits for it at most.
        multiprocessing_options: as the manager's. With `active_processes`, give `ranks=` too.
        options: passed to `tierkeep.Checkpointer`. `keep_last` adds to what Orbax keeps.
    """

    __module__ = "tierkeep.orbax"  # Part of the name by which Orbax finds it again.

    def __init__(
        self,
        run: str | os.PathLike[str] | None = None,
        *,
        level: Literal["ram", "peer", "disk", "object"] | None = None,
        timeout_s: float = 1800.0,
        multiprocessing_options: ocp.options.MultiprocessingOptions | None = None,
        **options: Any,
    ) -> None:
        processes = multiprocessing_options or ocp.options.MultiprocessingOptions()
        where = None if run is None else parse_address(os.fsdecode(run)).rstrip("/")
        _cleanup.name(where)
        self._how = _runs.HandlerSettings(where, level, timeout_s, processes.primary_host, options)
        self._keys: set[str] = set()

    # -- the protocol ------------------------------------------------------------------------

    async def async_save(
        self, directory: epath.Path, args: Save
    ) -> list[ocp.future.CommitFutureAwaitingContractedSignals]:
        """Copies the arrays into RAM. Orbax may commit after the returned futures have ended."""
        return [self._save(directory, args)]

    def save(self, directory: epath.Path, args: Save) -> None:
        """Saves, and waits until Orbax may commit."""
        self._save(directory, args).result()

    def restore(self, directory: epath.Path, args: Restore | None = None) -> Any:
        """Returns a new tree. If Orbax itself has saved the step, Orbax restores it."""
        args = args or Restore()
        directory = epath.Path(directory)
        if not _runs.is_ours(directory):
            return _theirs(directory, args)
        partial, given = args.partial_restore, args.restore_args
        return _runs.restore(directory, self._how, args.item, partial=partial, restore_args=given)

    def metadata(self, directory: epath.Path) -> Any:
        """The tree with a `jax.ShapeDtypeStruct` for each array: a target of `Restore`."""
        directory = epath.Path(directory)
        if not _runs.is_ours(directory):
            return ocp.StandardCheckpointHandler().metadata(directory)
        return _runs.metadata(directory, self._how)

    def close(self) -> None:
        """Waits for the newest checkpoints, and closes the runs."""
        while self._keys:
            _runs.close(self._keys.pop())

    # -- helpers -----------------------------------------------------------------------------

    def _save(
        self, directory: epath.Path, args: Save
    ) -> ocp.future.CommitFutureAwaitingContractedSignals:
        directory = epath.Path(directory)
        commit = _runs.save(directory, args.item, self._how)
        self._keys.add(commit.key)
        return ocp.future.CommitFutureAwaitingContractedSignals(
            commit.finish(directory), name="tierkeep"
        )


@ocp.args.register_with_handler(Handler, for_save=True)
@dataclasses.dataclass
class Save(ocp.args.CheckpointArgs):  # type: ignore[misc]
    """Saves a tree to a run of tierkeep: `manager.save(step, args=tierkeep.orbax.Save(state))`.

    Attributes:
        item: any tree of arrays (jax's on any mesh, numpy's) and plain values; typed random keys
            too.
    """

    item: Any

    def __post_init__(self) -> None:
        if self.item is None:
            raise InvalidError("Save(None): there is nothing to save")


@ocp.args.register_with_handler(Handler, for_restore=True)
@dataclasses.dataclass
class Restore(ocp.args.CheckpointArgs):  # type: ignore[misc]
    """Restores a tree: `manager.restore(step, args=tierkeep.orbax.Restore(abstract_state))`.

    Attributes:
        item: a tree of the same form with `jax.ShapeDtypeStruct`s (or arrays) that give the
            sharding; an array without one goes to the first device of the process. If a name, shape
            or dtype differs, one error lists every difference: tierkeep does not cast or truncate.
            Nothing is read for a leaf that is `ocp.PLACEHOLDER`. Default: as saved, with dicts for
            unknown classes. Arrays get their saved sharding if the job has the same devices;
            otherwise they are restored unsharded on the first device of each process.
        partial_restore: leave out names that only the checkpoint has.
        restore_args: a tree of Orbax's `ArrayRestoreArgs`. Only their shardings are used.
    """

    item: Any = None
    partial_restore: bool = False
    restore_args: Any = None


def _theirs(directory: epath.Path, args: Restore) -> Any:
    """Restores what Orbax's own handlers have saved, so that a script can switch to tierkeep."""
    if not args.partial_restore and args.restore_args is None:
        like = ocp.args.StandardRestore(args.item)
        return ocp.StandardCheckpointHandler().restore(directory, args=like)
    fitting = args.restore_args or ocp.checkpoint_utils.construct_restore_args(args.item)
    some = ocp.args.PyTreeRestore(args.item, fitting, partial_restore=args.partial_restore)
    return ocp.PyTreeCheckpointHandler().restore(directory, args=some)
