"""`Handler`, `Save` and `Restore`: for `orbax.checkpoint.CheckpointManager` and `Checkpointer`."""

from __future__ import annotations

import dataclasses
import os
from typing import Any

import orbax.checkpoint as ocp
from etils import epath

from tierkeep._job.checkpointer import Level
from tierkeep._tierkeep import parse_address
from tierkeep.errors import InvalidError
from tierkeep.orbax import _lost, _places, _steps


class Handler(ocp.AsyncCheckpointHandler):  # type: ignore[misc]
    """An Orbax checkpoint handler that saves trees of arrays to a tierkeep run, and restores them.

        ocp.CheckpointManager("/ckpt/gpt", item_handlers=tierkeep.orbax.Handler(level="ram"))

    You need to create a handler only if you want to change its settings. Otherwise, `Save` and
    `Restore` use a handler with the default settings. If the manager saves several named items,
    each item is stored in a separate tierkeep run.

    The manager's `save` returns once the arrays have been copied to RAM, and the rest happens in
    the background. With the option `capture="overlap"`, arrays on CPUs are copied in the
    background too. You can still donate them to the next step.

    Saving through Orbax adds two waits that you would not have with a `tierkeep.Checkpointer`.
    First, Orbax synchronizes the processes with barriers. Second, Orbax does not start a save until
    it has committed the previous one, which means that it has marked that step as finished.

    By default, Orbax commits a step once tierkeep has written it to disk, or has uploaded it if the
    run is in a bucket. If `disk_every` or `object_every` skips a step, Orbax does not wait for that
    write or upload. With `object_every=100`, for example, only every 100th step waits for the
    bucket. To choose yourself which tier Orbax waits for, pass `level`.

    If the newest committed steps were stored only on a machine that has since been lost, the
    manager logs a warning and no longer lists them, so the job resumes from the newest step that is
    left. For this, the directory of such a step stays until a newer step is in the run's most
    durable tier, even if `max_to_keep` would delete it.

    The `Checkpointer` option `busy="skip"` has no effect here, because this handler never skips a
    save. If you pass that option, you get a warning.

    Args:
        run: The directory or bucket URL where the arrays are stored. The default is
            `<directory of the manager>/tierkeep/<item>`.
        level: The tier that every step must reach before Orbax commits it: `"ram"`, `"peer"`
            (another node's RAM), `"disk"` or `"object"` (the bucket). With `"disk"`, every step is
            written to disk, so `disk_every` has no effect. With `"object"`, every step is also
            uploaded, so `object_every` has no effect either.
        timeout_s: The longest time that a save waits for that tier, in seconds.
        multiprocessing_options: The same `MultiprocessingOptions` that you give the manager. If you
            set `active_processes` there, also pass `ranks=` to this handler, with the list of the
            processes that save.
        options: Other keyword arguments are passed to `tierkeep.Checkpointer`. The option
            `keep_last` can make tierkeep keep more steps than Orbax does, but never deletes a step
            that Orbax keeps.
    """

    __module__ = "tierkeep.orbax"  # Part of the name by which Orbax finds it again.

    def __init__(
        self,
        run: str | os.PathLike[str] | None = None,
        *,
        level: Level | None = None,
        timeout_s: float = 1800.0,
        multiprocessing_options: ocp.options.MultiprocessingOptions | None = None,
        **options: Any,
    ) -> None:
        processes = multiprocessing_options or ocp.options.MultiprocessingOptions()
        where = None if run is None else parse_address(os.fsdecode(run)).rstrip("/")
        self._how = _steps.HandlerSettings(where, level, timeout_s, processes.primary_host, options)
        _lost.note(self._how)
        self._saved_to: set[str] = set()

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
        if (saved := _places.read(directory)) is None:
            return _theirs(directory, args)
        partial, given = args.partial_restore, args.restore_args
        return _steps.restore(directory, saved, self._how, args.item, partial, given)

    def metadata(self, directory: epath.Path) -> Any:
        """The tree with a `jax.ShapeDtypeStruct` for each array: a target of `Restore`."""
        directory = epath.Path(directory)
        if (saved := _places.read(directory)) is None:
            return ocp.StandardCheckpointHandler().metadata(directory)
        return _steps.metadata(saved, self._how)

    def close(self) -> None:
        """Waits for the newest checkpoints, and closes the runs."""
        while self._saved_to:
            _steps.close(self._saved_to.pop())

    # -- helpers -----------------------------------------------------------------------------

    def _save(
        self, directory: epath.Path, args: Save
    ) -> ocp.future.CommitFutureAwaitingContractedSignals:
        directory = epath.Path(directory)
        commit = _steps.save(directory, args.item, self._how)
        self._saved_to.add(commit.known.run)
        return ocp.future.CommitFutureAwaitingContractedSignals(
            commit.finish(directory), name="tierkeep"
        )


@ocp.args.register_with_handler(Handler, for_save=True)
@dataclasses.dataclass
class Save(ocp.args.CheckpointArgs):  # type: ignore[misc]
    """The argument that makes an Orbax manager save a tree to a tierkeep run, as in
    `manager.save(step, args=tierkeep.orbax.Save(state))`.

    Attributes:
        item: The tree to save. It may contain JAX arrays on any mesh, numpy arrays, JAX's typed
            random keys, and plain values.
    """

    item: Any

    def __post_init__(self) -> None:
        if self.item is None:
            raise InvalidError("Save(None): there is nothing to save")


@ocp.args.register_with_handler(Handler, for_restore=True)
@dataclasses.dataclass
class Restore(ocp.args.CheckpointArgs):  # type: ignore[misc]
    """The argument that makes an Orbax manager restore a tree from a tierkeep run, as in
    `manager.restore(step, args=tierkeep.orbax.Restore(abstract_state))`.

    tierkeep never casts or truncates an array. If any name, shape or dtype in `item` differs from
    the checkpoint, the restore raises one error that lists every difference.

    If you omit `item`, you get the tree as it was saved, except that instances of classes that
    tierkeep does not know come back as dicts. The arrays get their saved sharding if the job has
    the same devices as the job that saved them. On other devices, they are restored unsharded, on
    the first device of each process.

    Attributes:
        item: A tree with the same structure as the saved one. Its leaves are arrays or
            `jax.ShapeDtypeStruct`s, and give the sharding of each restored array. If a leaf has no
            sharding, its array goes to the first device of the process. If a leaf is
            `ocp.PLACEHOLDER`, nothing is read for it.
        partial_restore: If True, skip the names that are in the checkpoint but not in `item`.
        restore_args: A tree of Orbax's `ArrayRestoreArgs`. tierkeep uses only their shardings.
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
