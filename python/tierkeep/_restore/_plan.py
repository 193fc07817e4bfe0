"""Restores a checkpoint into a live state: first plans the restore, then fills the state.

`Plan.match` walks the saved tree and the live state together. It changes nothing: it collects every
difference, and plans which bytes go into which memory. If all fits, objects that need no
other part of the state load first (`_loads`). Then tierkeep reads the bytes, straight into live
tensors where it can, and the functions that `match` returned put the values back. Last, the
remaining objects load.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from tierkeep import _jax
from tierkeep._restore import _merge, _rename
from tierkeep._restore._builder import Make, Source, collector_paused, own
from tierkeep._restore._copy_plan import Strict
from tierkeep._restore._objects import Job, Objects
from tierkeep._rng import Rng
from tierkeep._state import _markers, _nnx, _script, _types
from tierkeep._state._left_out import is_copy
from tierkeep._state._paths import Exclude, Include, Keys, place
from tierkeep._state._tree import is_object, is_tensor
from tierkeep._state._types import MISSING
from tierkeep._tierkeep import Found
from tierkeep._torch import _fsdp1, _optimizers, _rates, _wrappers
from tierkeep._torch._data_position import Worlds

logger = logging.getLogger("tierkeep")

_MUTABLE_DICTS = (
    dict,
    collections.OrderedDict,
    collections.defaultdict,
    collections.Counter,
)


class Plan(Objects):
    """The plan of one restore: for each value of the state, where its new value comes from."""

    #: What the checkpoint records about the script that saved it.
    record: _script.Record | None = None

    def __init__(self, found: Source, **options: Any) -> None:
        super().__init__(found, **options)
        #: Paths of dicts in the state that came from `state_dict()` of an optimizer or a scheduler.
        self._copied: list[Keys] = []
        #: Whether the plain value at a path, which the checkpoint lacks, is new in the script since
        #: the run began. `Resuming.restore` sets this function.
        self.is_new: Callable[[Keys], bool] = lambda keys: False

    def tell(self) -> None:
        """Logs a warning for the names that `strict=False` left out, and for each copy of an
        optimizer's or scheduler's state that was restored instead of the object itself.
        """
        sides = (self.only_here, "the state"), (self.only_there, "the checkpoint")
        alone = [
            f"{len(paths)} name{'s' * (len(paths) > 1)} that only {who} has ({_some(paths)})"
            for paths, who in sides
            if paths
        ]
        if alone:
            logger.warning("restore(strict=False) left out %s", " and ".join(alone))
        for keys in self._copied:
            logger.warning(
                "%s in the state is a copy that state_dict() returned, so restore filled the copy "
                "and not the object. Put the object itself into the state, or call its "
                "load_state_dict with found.state%s",
                place(keys),
                "".join(f"[{key!r}]" for key in keys),
            )

    # -- one value ---------------------------------------------------------------------------

    def match(self, saved: Any, live: Any, keys: Keys, included: bool = False) -> Make:
        """Plans the restore of the value at the path `keys`. Returns a function that produces the
        restored value; call it after the bytes are read. `live` may be MISSING. `included`:
        `include` matches a parent already.
        """
        included = included or self.include(keys)
        if self.exclude(keys):
            self.keep_optimizer(saved, live, keys)
            return lambda: live
        if included and self.into_plain(saved, live, keys):
            return lambda: live
        if isinstance(saved, _markers.Foreign):
            saved = self.foreign(saved, keys)
        if _merge.is_gap(saved):
            self.lacks = True
            self._missing(live, keys)
            return lambda: live
        if live is not MISSING and is_object(live):
            return self._match_object(saved, live, keys, included)
        if isinstance(saved, _markers.Object) and (rows := _node(live)) is not None:
            return self._match_node(saved.tree, live, rows, keys, included)
        if _nnx.is_mutable(live):
            if isinstance(saved, _markers.Mapping) and (rows := _node(live)) is not None:
                return self._match_node(saved, live, rows, keys, included)
            if included:
                self._differ(keys, f"saved as {_markers.kind(saved)}, an NNX object in the state")
            return lambda: live
        if isinstance(saved, _markers.Object):
            # The checkpoint has an object here, and the state has a plain value, such as the dict
            # from the object's `state_dict()`.
            return self.match(saved.tree, live, keys, included)
        if isinstance(saved, _markers.Tensor):
            return self._match_tensor(saved, live, keys) if included else lambda: live
        if is_tensor(live):
            if included:
                self._differ(keys, f"saved as {_markers.kind(saved)}, a tensor in the state")
            return lambda: live
        if isinstance(saved, _markers.Mapping):
            return self._match_mapping(saved, live, keys, included)
        if type(saved) is list or type(saved) is tuple or isinstance(saved, _markers.Deque):
            return self._match_sequence(saved, live, keys, included)
        if isinstance(saved, _markers.NamedTuple | _markers.Dataclass):
            return self._match_fields(saved, live, keys, included)
        if not included:
            return lambda: live
        self._missing(live, keys)
        return self._match_leaf(saved, live, keys)

    def _match_tensor(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Make:
        if not is_tensor(live):
            if live is not MISSING:
                self._missing(live, keys)
            return self.make_tensor(saved, keys)
        if _jax.is_array(live):
            return self.into_array(saved, live, keys)
        if self.replaces_empty(saved, live, keys):
            make = self.make_tensor(saved, keys)
            if not hasattr(live, "detach"):
                return make
            self.from_empty.append((live, make))
            return lambda: live
        self.into(saved, live, keys)
        return lambda: live

    def _match_leaf(self, saved: Any, live: Any, keys: Keys) -> Make:
        value = self.leaf(saved, keys, live)
        if type(value) is set and type(live) is set:
            self.loads.backup.add_container(live)

            def update() -> Any:
                live.clear()
                live.update(value)
                return live

            return update
        return lambda: value

    # -- names that only one side has --------------------------------------------------------

    def _missing(self, live: Any, keys: Keys) -> None:
        """Records each tensor and object in `live` as missing from the checkpoint."""
        if self.exclude(keys):
            return
        if is_tensor(live) or (live is not MISSING and is_object(live)) or _nnx.is_mutable(live):
            self.lacks = True
            self._only_here(keys)
        elif isinstance(live, dict):
            for key, value in live.items():
                self._missing(value, (*keys, key))
        elif isinstance(live, list | tuple | collections.deque):
            for index, value in enumerate(live):
                self._missing(value, (*keys, index))
        elif dataclasses.is_dataclass(live) and not isinstance(live, type):
            for field in dataclasses.fields(live):
                self._missing(getattr(live, field.name, None), (*keys, field.name))

    def _unexpected(self, saved: Any, keys: Keys) -> bool:
        """Whether to leave out `saved`, for which the state has no value: because it is excluded,
        or because it is or contains tensors or objects. Records each of these with `_extra`.
        """
        if self.exclude(keys):
            return True
        if isinstance(saved, _markers.Tensor | _markers.Object):
            self._extra(keys)
            return True
        rows: list[tuple[Any, Any]] = []
        if isinstance(saved, _markers.Mapping):
            rows = self.entries(saved, keys)
        elif isinstance(saved, _markers.NamedTuple | _markers.Dataclass):
            rows = list(saved.fields.items())
        elif type(saved) in (list, tuple, _markers.Deque):
            rows = list(enumerate(_items(saved)))
        found = False
        for key, value in rows:
            # No short circuit, because every tensor and object must be recorded.
            found = self._unexpected(value, (*keys, key)) or found
        return found

    # -- containers --------------------------------------------------------------------------

    def _match_mapping(
        self, saved: _markers.Mapping, live: Any, keys: Keys, included: bool
    ) -> Make:
        is_live = type(live) in _MUTABLE_DICTS
        if not is_live:
            if not included and live is not MISSING:
                return lambda: live
            self._missing(live, keys)
        current: dict[Any, Any] = live if is_live else {}
        self.loads.backup.add_container(current)
        if included and current and is_copy(current):
            self._copied.append(keys)
        rows = _wrappers.aligned(self.entries(saved, keys, current), current)
        makes: dict[Any, Make] = {}
        for key, value in rows:
            below = (*keys, key)
            wanted = included or self.include(below)
            if key not in current and current and wanted and self._unexpected(value, below):
                continue
            if key in current or wanted or _may_hold(value):
                makes[key] = self.match(value, current.get(key, MISSING), below, wanted)
        saved_keys = {key for key, _ in rows}
        gone = [key for key in current if key not in saved_keys]
        if included:
            # A plain value that is missing is no error, but another rank may have saved it.
            self.lacks = self.lacks or bool(gone)
            for key in gone:
                self._missing(current[key], (*keys, key))
        kept = {key for key in gone if self.exclude((*keys, key))}

        def make() -> Any:
            made = ((key, make()) for key, make in makes.items())
            new = {key: value for key, value in made if value is not MISSING}
            if not is_live:
                return _types.make_mapping(saved, new, live) if new or included else live
            if not included:
                new = {**live, **new}  # Replaces the included entries only, and keeps the order.
            for key in gone:
                # Entries that the checkpoint lacks are deleted. Three kinds stay: excluded ones,
                # tensors and objects with `strict=False`, and values that are new in the script.
                stays = key in kept or (not self.strict and _holds(live[key]))
                is_new = type(live) is dict and self.is_new((*keys, key))
                if included and (stays or is_new):
                    new[key] = live[key]
            if list(live) != list(new):
                live.clear()
            for key, value in new.items():
                live[key] = value
            return live

        return make

    def _match_sequence(self, saved: Any, live: Any, keys: Keys, included: bool) -> Make:
        items = _items(saved)
        is_live = type(live) in (list, tuple, collections.deque)
        if not is_live:
            if not included and live is not MISSING:
                return lambda: live
            self._missing(live, keys)
        current: Sequence[Any] = live if is_live else ()
        if type(current) is not tuple:
            self.loads.backup.add_container(current)
        items = own(items, len(current))
        makes: list[Make] = []
        for index, value in enumerate(items):
            below = (*keys, index)
            there = current[index] if index < len(current) else MISSING
            wanted = included or self.include(below)
            if there is MISSING and current and wanted and self._unexpected(value, below):
                continue
            makes.append(self.match(value, there, below, wanted))
        if included:
            self.lacks = self.lacks or len(items) < len(current)
            for index in range(len(items), len(current)):
                self._missing(current[index], (*keys, index))

        def make() -> Any:
            values = [make() for make in makes]
            while not included and len(values) > len(current) and values[-1] is MISSING:
                values.pop()  # Not included, and the live sequence is shorter.
            if not included and live is MISSING and not values:
                return MISSING
            new = [None if value is MISSING else value for value in values]
            if not included:
                new += current[len(new) :]
            if isinstance(saved, _markers.Deque):
                if type(live) is not collections.deque or live.maxlen != saved.maxlen:
                    return collections.deque(new, saved.maxlen)
                live.clear()
                live.extend(new)
                return live
            if type(saved) is tuple:
                same = type(live) is tuple and len(live) == len(new)
                if same and all(a is b for a, b in zip(live, new, strict=True)):
                    return live
                return tuple(new)
            if type(live) is not list:
                return new
            live[:] = new
            return live

        return make

    def _match_fields(
        self, saved: _markers.NamedTuple | _markers.Dataclass, live: Any, keys: Keys, included: bool
    ) -> Make:
        names = list(saved.fields)
        if isinstance(saved, _markers.NamedTuple):
            is_live = isinstance(live, tuple) and getattr(live, "_fields", None) == tuple(names)
        else:
            cls = _types.dataclass_type(saved, live)
            is_live = cls is not None and type(live) is cls
        if not is_live:
            if not included and live is not MISSING:
                return lambda: live
            self._missing(live, keys)
        makes = [
            self.match(
                value, getattr(live, name, MISSING) if is_live else MISSING, (*keys, name), included
            )
            for name, value in saved.fields.items()
        ]

        def make() -> Any:
            values = [make() for make in makes]
            if not included and live is MISSING and all(value is MISSING for value in values):
                return MISSING
            new = [None if value is MISSING else value for value in values]
            if isinstance(saved, _markers.NamedTuple):
                if is_live and all(a is b for a, b in zip(live, new, strict=True)):
                    return live
                return _types.make_named_tuple(saved, new, live)
            if not is_live or live.__dataclass_params__.frozen:
                old = [getattr(live, name, MISSING) for name in names] if is_live else []
                if is_live and all(a is b for a, b in zip(old, new, strict=True)):
                    return live
                return _types.make_dataclass(saved, new, live)
            for name, value in zip(names, new, strict=True):
                if hasattr(live, name):
                    undo = functools.partial(object.__setattr__, live, name, getattr(live, name))
                    self.loads.backup.add_undo(undo)
                object.__setattr__(live, name, value)
            return live

        return make

    # -- objects -----------------------------------------------------------------------------

    def _match_node(
        self, tree: Any, live: Any, rows: list[tuple[Any, Any]], keys: Keys, included: bool
    ) -> Make:
        """Plans a node of a JAX pytree. An NNX object is updated in place; any other is rebuilt."""
        current = dict(rows)
        match = self._match_mapping(tree, current, keys, included)

        def make() -> Any:
            new = match()
            changed = {key: new[key] for key, old in rows if new.get(key, old) is not old}
            if not _nnx.is_mutable(live):
                return _jax.rebuilt(live, [changed.get(key, old) for key, old in rows])
            for key, old in _jax.live_children(live) or ():
                if key in changed:
                    self.loads.backup.add_undo(functools.partial(_nnx.set_child, live, key, old))
                    _nnx.set_child(live, key, _jax.restored_child(old, changed[key]))
            return live

        return make


def _node(live: Any) -> list[tuple[Any, Any]] | None:
    """The children of `live` if it is a node of a JAX pytree, of a class that the script has
    registered with JAX; else None.
    """
    known = (dict, list, tuple, collections.deque)
    if live is MISSING or live is None or is_tensor(live) or isinstance(live, known):
        return None
    return _jax.children(live)


class Wish(NamedTuple):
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
    grow: tuple[str, ...] = ()


@collector_paused()
def planned(found: Found, state: Any, wish: Wish) -> tuple[Plan, Make]:
    """Plans how to fill `state` from a checkpoint. Looks in this rank's own shard first. If that
    lacks something that the state has, or that `include` names, looks in the shards of all ranks.
    Returns the plan, and a function that produces the restored state; call it after `Plan.fill`.
    """
    strict, include = wish.strict, wish.include
    if strict and sorted([found.rank, *found.other_ranks]) != wish.savers:
        strict = "state"  # What this rank saved may belong to other ranks now.
    numbers = Rng().state_dict()
    own_tree = found.tree
    record = _script.record_of(own_tree)
    job = _job(found, state, wish, record)

    def plan_of(tree: Any, others: dict[int, _merge.Table] | None) -> tuple[Plan, Make]:
        plan = Plan(
            found,
            allow_pickle=wish.allow_pickle,
            strict=strict,
            include=include,
            exclude=wish.exclude,
            others=others,
        )
        plan.loads.numbers, plan.job, plan.record = numbers, job, record
        plan.may_cast = wish.cast or wish.strict is False
        plan.grow = Exclude(wish.grow, "grow")
        return plan, plan.match(_rename.renamed(tree, wish.rename), state, ())

    plan, make = plan_of(own_tree, None)
    if found.other_ranks and (plan.lacks or include.unused):
        plan, make = plan_of(*_merge.merged(found))

    def made() -> Any:
        new = make()
        plan.loads.run_late()
        _rates.put(plan.rates, plan.schedulers)
        for rest in plan.last:
            rest()
        for optimizer in plan.optimizers if plan.cast else ():
            _optimizers.cast_moments(optimizer, set(plan.cast.values()))
        return new

    return plan, made


def _job(found: Found, state: Any, wish: Wish, record: _script.Record | None) -> Job:
    savers = sorted([found.rank, *found.other_ranks])
    is_new = wish.rank in wish.savers and wish.rank not in savers
    worlds = None
    if wish.world_size is not None:
        saved = None if record is None else record.world_size
        if saved is None and len(savers) > 1 and len(wish.savers) == wish.world_size:
            saved = len(savers)
        worlds = None if saved is None else Worlds(saved, wish.world_size)
    saved_params = record.params if record is not None and wish.rename is None else {}
    params = _script.param_names(state) if saved_params else {}
    guest = None if wish.rank in wish.savers else wish.rank
    flat = _fsdp1.sharded_optimizers(state) if worlds and worlds.saved != worlds.now else ()
    return Job(wish.rank if is_new else None, guest, worlds, saved_params, params, flat)


def _items(saved: Any) -> Sequence[Any]:
    items: Sequence[Any] = saved.items if isinstance(saved, _markers.Deque) else saved
    return items


def _some(paths: Sequence[str]) -> str:
    return ", ".join(paths[:3]) + ", ..." * (len(paths) > 3)


def _may_hold(saved: Any) -> bool:
    """Whether `include` may match a value inside `saved` although it does not match `saved`."""
    return isinstance(saved, _markers.Mapping | _markers.Object | _markers.Dataclass)


def _holds(live: Any) -> bool:
    """Whether `live` is or contains a tensor or an object."""
    if is_tensor(live) or is_object(live) or _nnx.is_mutable(live):
        return True
    if isinstance(live, dict):
        return any(_holds(value) for value in live.values())
    if isinstance(live, list | tuple | collections.deque):
        return any(_holds(value) for value in live)
    return False
