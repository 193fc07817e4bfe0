"""Restores a checkpoint into a live state: first plans the restore, then fills the state.

Planning changes nothing. `Containers` and `Objects` walk the saved tree and the live state.
They record each mismatch in `Differences`, the memory to fill in `CopyPlan` and `Builder`, and each
call of a `load_state_dict` in `Loads`. If all fits, objects that need no other part of the state
load first. Then tierkeep reads the bytes, straight into live tensors if it can, and puts the plain
values back. Last, the remaining objects load.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from tierkeep._base._advice import some
from tierkeep._restore import _aliases, _merge, _rename, _resize, _training_state
from tierkeep._restore._builder import Builder, Make, Source, collector_paused
from tierkeep._restore._containers import Containers
from tierkeep._restore._context import Context, Job
from tierkeep._restore._copy_plan import CopyPlan
from tierkeep._restore._differences import Differences, Strict
from tierkeep._restore._loads import Loads
from tierkeep._restore._objects import Objects
from tierkeep._restore._saved_shards import SavedShards
from tierkeep._restore._trainable import Repeats
from tierkeep._state import _markers, _script
from tierkeep._state._paths import Exclude, Include, Keys, place
from tierkeep._state._rng import Rng, imported_states
from tierkeep._state.torch import _fsdp1
from tierkeep._state.torch._addresses import Surroundings
from tierkeep._state.torch._data_position import WorldSizes
from tierkeep._state.torch._placement import Placement, param_devices
from tierkeep._tierkeep import Found


class RestoreOptions(NamedTuple):
    """What to restore from a checkpoint, and how."""

    rename: _rename.Rename | None
    include: Include
    strict: Strict
    #: The ranks that save in this start of the job.
    savers: list[int]
    allow_pickle: set[str]
    #: Values at these paths keep their live value.
    exclude: Exclude | None = None
    #: This rank and the number of ranks. None: restore positions in the data and random numbers as
    #: they were saved, even if the job has another number of ranks now.
    rank: int | None = None
    world_size: int | None = None
    #: Cast floats whose dtype differs.
    cast: bool = False
    #: Patterns of tensors that may have more rows than were saved.
    grow: Iterable[str] = ()
    #: See `Context.undo`.
    undo: contextlib.ExitStack | None = None
    #: None unless the job continues the checkpoint's training.
    repeats: Repeats | None = None


class Plan:
    """The plan of one restore. `others` has the tensor tables of other ranks, for a merged tree."""

    def __init__(
        self,
        found: Source,
        options: RestoreOptions,
        job: Job,
        others: Mapping[int, _merge.Table] | None = None,
    ) -> None:
        #: What messages call the checkpoint.
        self.name = "the checkpoint"
        #: What the checkpoint records about the script that saved it.
        self.record: _script.Record | None = None
        #: Whether the plain value at a path, which the checkpoint lacks, is new in the script.
        self.is_new: Callable[[Keys], bool] = lambda keys: False
        self.loads = Loads()
        # What this rank saved may belong to other ranks now.
        has_moved = job.is_resized or others is not None
        differences = Differences("state" if options.strict and has_moved else options.strict)
        exclude = options.exclude or Exclude()
        builder = Builder(found, options.allow_pickle, others, exclude)
        copies = CopyPlan(builder, differences, self.loads)
        copies.may_cast, copies.grow = (
            options.cast or options.strict is False,
            Exclude(options.grow, "grow"),
        )
        shards = SavedShards(builder)
        builder.unsharded = shards.unsharded
        self.context = Context(
            options.include, exclude, job, differences, builder, copies, self.loads, shards
        )
        self.context.undo = options.undo or self.context.undo
        self._objects = Objects(self.context)
        self.optimizers = self._objects.optimizers
        self.context.match = Containers(self.context, self._objects, lambda k: self.is_new(k)).match

    def move(self, move: _training_state.Move, tree: Any, state: Any, numbers: Any) -> Any:
        """Returns `tree` in the form of `state`. Plans the random numbers if only one of the two
        has an entry for them. `numbers` are those that a loop has saved, or None.
        """
        context = self.context
        keys = (_training_state.RNG,)
        tree = move.tree(tree)
        is_saved = _markers.at(tree, *keys) is not None
        if move.is_from_dict and not is_saved:
            if numbers is not None:
                context.last.append(lambda: self._objects.load_numbers(Rng(), numbers, keys))
            context.exclude.add(keys)
        elif not move.is_from_dict and is_saved and _training_state.RNG not in state:
            context.match(_training_state.take_numbers(tree), Rng(), keys, context.include(()))
        return tree

    def check(self) -> None:
        """Raises an error with every difference, if one of them is an error."""
        context = self.context
        context.differences.name = self.name
        try:
            context.include.check()
            context.exclude.check()
            context.copies.check()
            for check in context.checks:
                check()
            _resize.check_borrowed(context)
            context.differences.check()
        except Exception:
            self.loads.restore_numbers()
            raise

    def load_objects(self, threads: int | None) -> None:
        """Loads the objects that need no other part of the state. `fill` does this too."""
        self.context.copies.load_objects(threads)

    @collector_paused()
    def fill(self, threads: int | None) -> tuple[str, list[str]]:
        """Reads the bytes. Returns the main tier, and a sentence for each damaged copy."""
        return self.context.copies.fill(threads)

    def finish(self, make: Make) -> Any:
        """Puts the plain values back and loads the remaining objects. Returns the state."""
        state = make()
        self.loads.run_late()
        self.optimizers.finish()
        for rest in self.context.last:
            rest()
        return state

    def report(self) -> None:
        """Logs the warnings of a restore that has succeeded."""
        if paths := [place(keys) for keys in self.context.builder.not_created]:
            self.context.differences.warnings.append(
                f"the state lacks the saved objects {some(paths)}, so it now has dicts of their "
                "values instead. Create the objects before restore"
            )
        self.context.differences.warn()


@collector_paused()
def planned(found: Found, state: Any, options: RestoreOptions) -> tuple[Plan, Make]:
    """Plans how to fill `state` from a checkpoint. Looks in this rank's own shard first. If that
    lacks something that the state has, or that `include` names, looks in the shards of all ranks.
    Returns the plan, and a function that produces the restored state; call it after `Plan.fill`.
    """
    numbers = imported_states()
    own_tree, record = _script.split_record(found.tree)
    move = _training_state.find(own_tree, state, options.rename)
    if move is not None and record is not None:
        record = move.record(record)
    if isinstance(state, dict) and "optim" in state and "optimizer" not in state:
        # The key in `training_state` differs from the name of its argument.
        saved = [key for key, _ in getattr(own_tree, "entries", ())]
        for patterns in () if "optimizer" in saved else (options.include, options.exclude):
            if patterns is not None:
                patterns.alias("optimizer", "optim")

    for patterns in (options.include, options.exclude):
        if move is not None and patterns is not None:
            patterns.alias(move.old, move.new)
    if options.repeats is not None:
        changes = (record.trainable if record else None) or {}
        options.repeats.prepare(own_tree, state, changes, options.exclude or Exclude())
    job = _job(found, state, options, record)
    if move is not None:
        job = job._replace(is_from_dict=move.is_from_dict, params=_script.param_names(state))
    of_loop = None
    keys = (_training_state.RNG,)
    is_excluded = options.exclude is not None and options.exclude.covers(keys)
    if job.is_from_dict and options.include.covers(keys) and not is_excluded:
        of_loop = _training_state.numbers_of_loop(record)

    def plan_of(tree: Any, others: dict[int, _merge.Table] | None) -> tuple[Plan, Make]:
        plan = Plan(found, options, job, others)
        plan.loads.numbers, plan.record, plan.context.state = numbers, record, state
        plan.loads.surroundings = Surroundings(state, record.replaced if record else None)
        if record is not None:
            builder = plan.context.builder
            builder.strides, builder.requires_grad = record.strides, set(record.requires_grad)
        if record is not None and (record.devices or record.param_devices):
            is_same_rank = options.rank in (None, found.rank)
            plan.context.builder.placement = Placement(
                record.devices, record.param_devices, param_devices(state), is_same_rank
            )
        tree = _rename.renamed(tree, options.rename)
        if move is not None:
            tree = plan.move(move, tree, state, of_loop)
        return plan, plan.context.match(tree, state, (), False)

    plan, make = plan_of(own_tree, None)
    if found.other_ranks and (plan.context.differences.lacks or options.include.unused):
        plan, make = plan_of(*_resize.merged(found, job))
    if found.other_ranks and job.is_resized and options.rank == 0:
        _resize.compare_ranks(plan.context, found, state, options.savers, options.strict is True)
    if record is not None and record.aliases:
        make = _aliases.joining(plan.context, record.aliases, options.rename, make)
    return plan, functools.partial(plan.finish, make)


def _job(found: Found, state: Any, options: RestoreOptions, record: _script.Record | None) -> Job:
    savers = sorted([found.rank, *found.other_ranks])
    is_new = options.rank in options.savers and options.rank not in savers
    worlds = None
    if options.world_size is not None:
        saved = None if record is None else record.world_size
        if saved is None and len(savers) > 1 and len(options.savers) == options.world_size:
            saved = len(savers)
        worlds = None if saved is None else WorldSizes(saved, options.world_size)
    saved_params = record.params if record is not None else {}
    params = _script.param_names(state) if saved_params else {}
    if options.rename is not None and saved_params:
        saved_params = _renamed_params(found.tree, options.rename, saved_params, params)
    guest = None if options.rank in options.savers else options.rank
    flat = _fsdp1.sharded_optimizers(state) if worlds and worlds.saved != worlds.now else ()
    new_rank, settings = options.rank if is_new else None, record.values if record else {}
    checksum, tensors = _script.loose_tensors(state) if record and record.forms else (None, set())
    is_resized = savers != options.savers
    as_created = tensors if record and record.forms == checksum and not is_resized else ()
    return Job(
        new_rank, guest, worlds, saved_params, params, flat, is_resized, settings, as_created
    )


def _renamed_params(
    tree: Any, how: _rename.Rename, saved: dict[str, list[str]], live: dict[str, list[str]]
) -> dict[str, list[str]]:
    """The saved names of each optimizer's parameters after `rename`. Optimizers whose names do not
    all map to live ones are left out, and are restored by position.
    """
    renamed = {}
    moves = {old.replace("/", "."): _rename.new_path(old, how) for old, _ in _rename.tensors(tree)}
    for old, names in saved.items():
        where = old if callable(how) else _rename.new_path(old, how)
        known = {name.replace("/", "."): name for name in live.get(where, ())}
        new = [moves.get(name.replace("/", "."), name).replace("/", ".") for name in names]
        if set(new) == known.keys():
            renamed[where] = [known[name] for name in new]
        elif not known:  # The optimizer may name its parameters itself.
            renamed[where] = new
    return renamed
