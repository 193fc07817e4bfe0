"""Saves and restores the steps in Orbax's directories. A commit has this order:

    1. `save` copies this process's shard into RAM.
    2. In the background, the checkpoint of all processes reaches the level that was asked for.
    3. The checkpoint is pinned in the run, and a file in Orbax's directory names it.
    4. Orbax renames the directory.

# Invariants

- A committed directory names a checkpoint that was complete before the commit, at the
  level that was asked for.
- The checkpoint of a committed directory is pinned, so Orbax decides how long the run keeps it. The
  pin is removed after Orbax has deleted the directory.
- Orbax's clean-up deletes no run, because the directories of runs are marked first (`_cleanup`).
- If a process dies during a commit, it leaves a directory that Orbax ignores, or a checkpoint
  that no directory names. The next attempt resumes from the step that was restored through Orbax,
  and saves the step again.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

from etils import epath
from orbax.checkpoint import multihost

from tierkeep._base._notes import add_note
from tierkeep._base.settings import _ignored
from tierkeep._base.settings._checks import names
from tierkeep._cluster.nodes import reading
from tierkeep._cluster.nodes.folder import homes
from tierkeep._cluster.ranks.identity import detect
from tierkeep._job import storage
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._restore._builder import Builder
from tierkeep._restore._plan import RestoreOptions
from tierkeep._run._load import open_reader
from tierkeep._run._restorer import Part, fill
from tierkeep._run._saves import most_durable
from tierkeep._state._paths import Include
from tierkeep._tierkeep import Found, Save
from tierkeep.errors import CheckpointNotFoundError, InvalidError, TierkeepError
from tierkeep.orbax import _cleanup, _levels, _places, _shardings, _trees

logger = logging.getLogger("tierkeep")


class HandlerSettings(NamedTuple):
    """The settings of a handler."""

    run: str | None
    level: str | None
    timeout_s: float
    primary_host: int | None
    #: The options of the `Checkpointer`.
    options: Mapping[str, Any]

    @property
    def is_primary(self) -> bool:
        """Whether this process writes the files that only one process may write."""
        return bool(multihost.is_primary_host(self.primary_host))


class Run(storage.OpenRun):
    """A run that Orbax saves to, with the place and the settings of its newest save."""

    def __init__(
        self, run: str, ckpt: Checkpointer, at: _places.Place, how: HandlerSettings
    ) -> None:
        super().__init__(run, ckpt)
        self.at, self.how = at, how
        #: The `Deleter`s that may wait for its saves.
        self.deleters: weakref.WeakSet[Any] = weakref.WeakSet()


@dataclasses.dataclass(slots=True)
class Commit:
    """A save whose copy into RAM is done."""

    known: Run
    save: Save
    at: _places.Place
    reference: _places.Reference
    shardings: _shardings.Shardings

    async def finish(self, directory: epath.Path) -> None:
        """Does the rest of the save in the background. Orbax may commit after this has returned."""
        await asyncio.to_thread(self._finish, directory)

    def _finish(self, directory: epath.Path) -> None:
        known, at = self.known, self.at
        if known.how.is_primary:
            _release(known)
        level = _levels.of(self.reference.run, known.how.level, known.how.options)
        # No option turns TIERKEEP_OBJECT_EVERY_MINUTES off.
        has_clock = "object_every_minutes" in _levels.overruled(level, known.how.options)
        if has_clock and level == "object":
            self.save.wait("ram", known.how.timeout_s)
            known.promote(at.step)
        self.save.wait(level or most_durable(self.save), known.how.timeout_s)
        if known.how.is_primary:
            at.pins.mkdir(parents=True, exist_ok=True)
            (at.pins / at.name).touch()
            known.ckpt.pin(at.step)
            _shardings.write(directory, self.shardings)
            _places.write(directory, at, self.reference)


def save(directory: epath.Path, tree: Any, how: HandlerSettings) -> Commit:
    """Copies this process's part of `tree` into RAM. After this, the script
    may change or donate it.
    """
    at = _places.place(directory)
    run = how.run or at.run
    stored, kinds = _trees.without_keys(tree)
    known = _for_saving(run, at, how)
    # With this tag, the pin does not override the schedules of tiers beyond the level.
    saved = known.ckpt.save(at.step, stored, tags=["tierkeep.orbax"])
    known.durability.follow(saved)
    storage.seen_steps(run)[at.step] = known.attempt
    reference = _places.Reference(run, at.step, known.attempt, kinds)
    return Commit(known, saved, at, reference, _shardings.of(stored) if how.is_primary else {})


def restore(
    directory: epath.Path,
    reference: _places.Reference,
    how: HandlerSettings,
    target: Any,
    partial: bool,
    restore_args: Any = None,
) -> Any:
    """The tree of a committed directory. This takes no lock. An attempt that begins
    later resumes from this step.
    """
    found = find(reference, how)
    allow_pickle = names(how.options.get("allow_pickle", ()))
    threads = how.options.get("threads")
    mine, kinds = (None, reference.keys) if target is None else _trees.own(target)
    given = _shardings.given(restore_args)
    if given or target is None or _trees.has_stand_ins(target):
        saved = _shardings.read(directory)
        if saved or given or target is not None:
            mine = _trees.Target(found, allow_pickle, saved, given).complete(mine, found.tree)
    if mine is None:
        tree = Builder(found, allow_pickle).build(found.tree, (), threads)
    else:
        who = _who(how.options)
        savers = sorted(how.options.get("ranks") or range(who[1]))
        strict: Any = "state" if partial else True
        skipped = _trees.placeholders(mine)
        options = RestoreOptions(None, Include(None), strict, savers, allow_pickle, skipped, *who)
        tree = fill([Part(found, mine, options)], reference.run, threads).state
    storage.seen_steps(reference.run)[found.step] = found.attempt
    new = _trees.with_keys(tree, kinds)
    return _trees.part(new, target) if partial and target is not None else new


def metadata(reference: _places.Reference, how: HandlerSettings) -> Any:
    """The tree with a `jax.ShapeDtypeStruct` for each array."""
    found = find(reference, how)
    builder = _trees.Abstract(found, names(how.options.get("allow_pickle", ())))
    return _trees.with_keys(builder.make(found.tree, ())(), reference.keys)


def close_all() -> None:
    """Closes all runs that this process saves to through Orbax, after waiting until their newest
    checkpoints are stored. `CheckpointManager.close` does the same for that manager's own runs.
    """
    for known in storage.all_open(Run):
        close(known.run)


def close(run: str) -> None:
    """Closes `run`, if Orbax has it open."""
    known = storage.opened(run)
    if not isinstance(known, Run):
        return
    try:
        for deleter in list(known.deleters):
            deleter.finish(known)
        if known.how.is_primary:
            _release(known)
    finally:
        known.ckpt.close()


# -- reading ---------------------------------------------------------------------------------


def find(reference: _places.Reference, how: HandlerSettings) -> Found:
    """This process's part of the checkpoint, from the nearest place that has it."""
    run, step, attempt, _ = reference
    rank, _ = _who(how.options)
    if (known := storage.opened(run)) is not None:
        return known.reader().choose_for(rank, step, attempt)
    reading.connect(run, step, how.options)
    for home, run_options in homes(run, how.options):
        try:
            reader = open_reader(home, how.options.get("ram_dir"), run_options)
            return reader.choose_for(rank, step, attempt)
        except CheckpointNotFoundError as error:
            missing = error
    add_note(
        missing,
        f"(Orbax committed step {step}, but {run} no longer has it. If it was lost with a "
        f"machine, delete Orbax's directory of step {step} to resume from an earlier step)",
    )
    raise missing


def _who(options: Mapping[str, Any]) -> tuple[int, int]:
    found = detect(options.get("rank"), options.get("world_size"))
    return found.rank, found.world_size


# -- saving ----------------------------------------------------------------------------------


def _for_saving(run: str, at: _places.Place, how: HandlerSettings) -> Run:
    """The handle on the run, with an attempt that can save the step `at`."""
    if isinstance(known := storage.opened(run), Run):
        if known.at.item != at.item:
            raise InvalidError(
                f"{run} has the item {known.at.item!r}: {at.item!r} needs a run of its own "
                "(tierkeep.orbax.Handler(run=...))"
            )
        is_unchanged = (known.how.options, known.how.level) == (how.options, how.level)
        if is_unchanged and at.step > known.newest_step:
            known.at, known.how = at, how
            return known
        # Orbax may delete a step and save it again, or save a step that is older than the newest
        # one. In a run, this needs a new attempt.
        try:
            close(run)
        except TierkeepError as error:
            logger.warning("%s: the previous save failed: %s", run, error)
    for path in (run, str(at.pins)):
        _cleanup.mark(at.root, path)
    reading.settle(run)
    level = _levels.of(run, how.level, how.options)
    ckpt = Checkpointer(run, **_levels.for_every_step(run, level, how.options))
    known = storage.add(Run(run, ckpt, at, how))
    ignored = _ignored.STORAGE | _ignored.METRICS | _ignored.SKIPS
    ignored |= _levels.overruled(level, how.options)
    _ignored.warn("Orbax", ckpt.rank, how.options, ignored)
    _begin(known)
    return known


def _begin(known: Run) -> None:
    """Begins the attempt that saves its step. Orbax can restore a step that the run has abandoned,
    so the job may continue one.
    """
    root, step, found = known.at.root, known.at.step, known.find()
    infos = [info for info in known.ckpt.steps() if info.complete and info.step < step]
    points = {storage.Point(info.step, info.attempt): info.in_lineage for info in infos}
    noted = storage.seen_steps(known.run)
    seen = max((it for it in points if noted.get(it.step) == it.attempt), default=None)
    older = max((it for it, in_lineage in points.items() if in_lineage), default=None)

    def is_listed(step: int) -> bool:
        return root.exists() and any(_places.number(it.name) == step for it in root.iterdir())

    known.begin(step, found, seen, older, is_listed)


def _release(known: Run) -> None:
    """Unpins the steps whose directories Orbax has deleted."""
    root, pins = known.at.root, known.at.pins
    if not pins.exists():
        return
    there = {_places.final(path.name) for path in root.iterdir()}
    for mark in pins.iterdir():
        step = _places.number(mark.name)
        # Check by name too, because a listing may miss a directory that is being renamed.
        if step is None or mark.name in there or (root / mark.name).exists():
            continue
        with contextlib.suppress(CheckpointNotFoundError):  # It was lost with a machine.
            known.ckpt.unpin(step)
        mark.unlink()
