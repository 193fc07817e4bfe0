"""Walks the saved tree and the live state together, and plans containers, tensors and plain values.

Mutable containers and tensors are changed in place. Immutable ones are replaced in their parent.
"""

from __future__ import annotations

import collections
import copy
import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

from tierkeep._restore import _arguments, _replaced, _sharded_subclasses, _stages
from tierkeep._restore._builder import Make, own
from tierkeep._restore._context import Context
from tierkeep._restore._copy_plan import facts_of
from tierkeep._restore._objects import Objects
from tierkeep._restore._pickled import Pickled
from tierkeep._state import (
    _encoded,
    _gaps,
    _jax,
    _jax_refs,
    _markers,
    _nnx,
    _omegaconf,
    _tree,
    _types,
)
from tierkeep._state._paths import Keys, place
from tierkeep._state._tree import is_object, is_tensor
from tierkeep._state._types import MISSING, is_copy
from tierkeep._state.torch import _tensors, _wrappers
from tierkeep.errors import MismatchError

_GENERATORS = ("random:", "numpy.random.", "torch._C:")
_MUTABLE = (_markers.Mapping, _markers.Set, _markers.Deque, _markers.Dataclass)


class Containers:
    """The part of a restore's plan that is about everything outside objects.

    Args:
        is_new: whether the plain value at a path, which the checkpoint lacks, is new in the script.
    """

    def __init__(self, context: Context, objects: Objects, is_new: Callable[[Keys], bool]) -> None:
        self._context = context
        self._builder, self._differences = context.builder, context.differences
        self._objects, self._is_new = objects, is_new
        self._pickled = Pickled(context)
        #: The path and the new value of each restored NNX variable, by id.
        self._variables: dict[int, tuple[Keys, Any]] = {}
        #: Maps the id of each planned container or tensor to itself and its saved value.
        self._planned: dict[int, tuple[Any, Any]] = {}

    def match(self, saved: Any, live: Any, keys: Keys, included: bool = False) -> Make:
        """Plans the restore of the value at the path `keys`. Returns a function that produces the
        restored value; call it after the bytes are read. `live` may be MISSING. `included`:
        `include` matches a parent already.
        """
        if not keys:
            self._pickled.state = live
        included = included or self._context.include(keys)
        if self._context.exclude(keys):
            self._objects.optimizers.keep(saved, live, keys)
            return lambda: live
        if isinstance(saved, _markers.Foreign):
            saved = self._builder.foreign(saved, keys)
        if _gaps.is_gap(saved):
            self._differences.lacks = True
            self._missing(live, keys)
            return lambda: live
        if type(saved) is list or isinstance(saved, _markers.Object):
            saved = _stages.regrouped(saved, live)
        if included and self._was_separate(saved, live):
            live = copy.copy(live)
        if live is not MISSING and is_object(live):
            self._objects.match(saved, live, keys, included)
            return lambda: live
        if included and _sharded_subclasses.applies(self._context, saved, live):
            return _sharded_subclasses.planned(self._context, saved, live, keys, in_place=True)
        if _encoded.kind_of(saved):
            return self._match_encoded(saved, live, keys) if included else lambda: live
        if _tree.is_node(live) and isinstance(tree := _markers.bare(saved), _markers.Mapping):
            return self._match_node(tree, live, keys, included)
        if _nnx.is_mutable(live):
            if included:
                self._differences.add(
                    keys, f"saved as {_markers.kind(saved)}, an NNX object in the state"
                )
            return lambda: live
        if isinstance(saved, _markers.Object):
            # The checkpoint has an object here, and the state has a plain value, such as the dict
            # from the object's `state_dict()`.
            if included:
                self._note_if_not_created(live, keys)
            return self.match(saved.tree, live, keys, included)
        if isinstance(saved, _markers.Tensor):
            return self._match_tensor(saved, live, keys) if included else lambda: live
        if is_tensor(live):
            return _replaced.planned(self._context, saved, live, keys) if included else lambda: live
        if _omegaconf.is_config(live):
            undo = functools.partial(_omegaconf.updated, live, _omegaconf.plain(live))
            self._context.loads.backup.add_undo(undo)
            make = self.match(saved, _omegaconf.plain(live), keys, included)
            return lambda: _omegaconf.updated(live, make())
        if isinstance(saved, _markers.Mapping):
            return self._match_mapping(saved, live, keys, included)
        if type(saved) is list or type(saved) is tuple or isinstance(saved, _markers.Deque):
            return self._match_sequence(saved, live, keys, included)
        if isinstance(saved, _markers.NamedTuple | _markers.Dataclass):
            return self._match_fields(saved, live, keys, included)
        if not included:
            return lambda: live
        if type(live) not in _tree.SCALARS and not isinstance(saved, _markers.Pickle):
            self._missing(live, keys)
        return self._match_leaf(saved, live, keys)

    def _note_if_not_created(self, live: Any, keys: Keys) -> None:
        """For a saved object that the state lacks. An empty state asks for dicts on purpose."""
        if live is None or (live is MISSING and len(keys) > 1):
            self._builder.not_created.append(keys)

    def _was_separate(self, saved: Any, live: Any) -> bool:
        """Whether `live` is also at an earlier path, which has another saved value. An example is
        `last = best = {}`, if training has replaced one of the two.
        """
        if type(saved) is not list and not isinstance(saved, _MUTABLE):
            return False
        if live is MISSING or type(live) in _tree.SCALARS or is_object(live) or is_tensor(live):
            return False
        _, first = self._planned.setdefault(id(live), (live, saved))
        return first is not saved and repr(first) != repr(saved)

    def _match_tensor(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Make:
        if not is_tensor(live):
            if live is not MISSING:
                self._missing(live, keys)
            return self._builder.make_placed(saved, keys)
        if _jax.is_key(live):  # The script saved `jax.random.key_data(key)`.
            return self._match_key(_jax.key_impl(live), saved, live, keys)
        is_changed = keys in self._context.job.as_created and self._is_changed(saved, live, keys)
        if _jax.is_array(live):
            dtype, shape = self._builder.entry(saved, keys)
            if is_changed and (saved.lib != "jax" or len(shape) != live.ndim):
                return self._builder.make_tensor(saved, keys)
            like = _jax.abstract(live, dtype, shape) if is_changed else live
            return self._context.copies.into_array(saved, like, keys, may_free=True)
        is_item = _is_in_item(keys) and not getattr(live, "requires_grad", False)
        if is_item and keys in self._context.job.as_created:
            # One placeholder for several items, as in `[zeros] * 4` or `[{"image": zeros}] * 4`,
            # which training has replaced.
            _, first = self._planned.setdefault(id(live), (live, saved))
            if first.name != saved.name:
                return _arguments.planned(self._context, saved, live, keys)
        if is_changed or self._context.copies.replaces_empty(saved, live, keys):
            make = self._builder.make_tensor(saved, keys)
            if is_changed and saved.lib == "numpy" and live.size:
                # NumPy cannot resize an array safely.
                why = "was saved with another shape or dtype, so the state gets a new array"
                _replaced.warn_of_variables(self._context, live, keys, why)
            if not hasattr(live, "detach") or id(live) in self._context.resized:
                return make
            self._context.resized.add(id(live))
            self._context.copies.from_empty.append((live, make))
            return lambda: live
        self._context.copies.into(saved, live, keys)
        return lambda: live

    def _is_changed(self, saved: _markers.Tensor, live: Any, keys: Keys) -> bool:
        """Whether `saved` does not fit `live`, and can replace it without leaving a stale view."""
        facts = facts_of(live, keys)
        fits = (facts["dtype"], facts["shape"]) == self._builder.entry(saved, keys)
        if (fits and facts.get("writable", True)) or self._context.copies.may_cast:
            return False
        if _jax_refs.is_ref(live):
            return False
        if hasattr(live, "detach"):
            return saved.lib == "torch" and _tensors.owns_memory(live)
        if saved.lib == "jax" or _jax.is_array(live):
            return True
        return saved.lib == "numpy" and not fits and _replaced.owns_memory(live)

    def _match_key(self, impl: str, data: Any, live: Any, keys: Keys) -> Make:
        make = self.match(data, _jax.key_data(live), keys, True)
        if not _jax_refs.is_ref(live):
            return lambda: _encoded.Key(impl, make()).decode(live)
        refs = self._context.copies.refs
        refs.add(live)
        return lambda: refs.write(live, _encoded.Key(impl, make()).decode(live), keys)

    def _match_encoded(self, saved: _markers.NamedTuple, live: Any, keys: Keys) -> Make:
        kind = _encoded.kind_of(saved)
        fields = {name: _markers.here(value) for name, value in saved.fields.items()}
        if kind is _encoded.Key and _jax.is_key(live):
            return self._match_key(fields["impl"], saved.fields["data"], live, keys)
        if kind is _encoded.Key and is_tensor(live):
            return self.match(saved.fields["data"], live, keys, True)
        if kind is _encoded.Widened and _jax.is_array(live):
            if isinstance(values := saved.fields["values"], _markers.Foreign):
                values = self._builder.foreign(values, keys)
            return self._context.copies.into_array(values, live, keys, narrow=fields["dtype"])
        if kind is _encoded.State and _encoded.accessors(live):
            self._objects.match_accessors(saved.fields["state"], live, keys)
            return lambda: live
        if kind is _encoded.State and not fields["type_name"].startswith(_GENERATORS):
            self._note_if_not_created(live, keys)
        if not is_tensor(live):
            self._missing(live, keys)
            return self._builder.make(saved, keys, live)
        parts = _encoded.encode(live)
        if type(parts) is not kind or any(
            fields.get(name) != getattr(parts, name, None) for name in ("layout", "shape")
        ):
            what = f"saved as {_markers.kind(saved)}, in the state another kind or shape of tensor"
            self._differences.add(keys, what)
            return lambda: live
        make = _arguments.planned(self._context, saved, live, keys)
        self._context.last.append(lambda: _tensors.assign(live, make()))
        return lambda: live

    def _match_leaf(self, saved: Any, live: Any, keys: Keys) -> Make:
        value = self._builder.leaf(saved, keys, live)
        if isinstance(saved, _markers.Pickle):
            value = self._pickled.planned(value, live, keys)
        elif type(value) is set and type(live) is set:
            self._context.loads.backup.add_container(live)

            return lambda: _tree.refill(live, value)
        return lambda: value

    # -- names that only one side has --------------------------------------------------------

    def _missing(self, live: Any, keys: Keys) -> None:
        """Records each tensor and object in `live` as missing from the checkpoint."""
        if self._context.exclude(keys) or live is MISSING:
            return
        for at in _trained(live, keys):
            if not self._context.exclude.covers(at):
                self._differences.only_in_state(at)

    def _unexpected(self, saved: Any, keys: Keys) -> bool:
        """Whether to leave out `saved`, for which the state has no value: because it is excluded,
        or because it is or contains tensors or objects. Records each of these.
        """
        if self._context.exclude(keys):
            return True
        if getattr(saved, "lib", None) == "numpy" and "numpy:ndarray" in self._builder.allow_pickle:
            return False  # Like any value of a type that may be pickled.
        is_encoded = _encoded.kind_of(saved) in (*_encoded.TENSORS, _encoded.State)
        if is_encoded or isinstance(saved, _markers.Tensor | _markers.Object):
            self._differences.only_in_checkpoint(keys)
            return True
        if self._builder.plain([saved], [None], keys) is not None:
            return False
        if isinstance(saved, _markers.Mapping):
            rows = self._builder.entries(saved, keys)
        else:
            rows = list((_markers.children(saved) or {}).items())
        found = False
        for key, value in rows:
            # No short circuit, because every tensor and object must be recorded.
            found = self._unexpected(value, (*keys, key)) or found
        return found

    # -- containers --------------------------------------------------------------------------

    def _match_mapping(
        self, saved: _markers.Mapping, live: Any, keys: Keys, included: bool
    ) -> Make:
        is_live = type(live) in _tree.DICTS
        if not is_live:
            if not included and live is not MISSING:
                return lambda: live
            self._missing(live, keys)
        current: dict[Any, Any] = live if is_live else {}
        self._context.loads.backup.add_container(current)
        if included and current and is_copy(current):
            self._differences.warnings.append(
                f"{place(keys)} in the state is a copy that state_dict() returned, so restore "
                "filled the copy and not the object. Put the object itself into the state, or "
                f"call its load_state_dict with found.state{''.join(f'[{k!r}]' for k in keys)}"
            )
        rows = _wrappers.aligned(self._builder.entries(saved, keys, current), current)
        # The result in the saved order. Tensors that are filled in place keep their live value.
        values, rest = dict(rows), rows
        is_same = list(values) == list(current)
        gone = [] if is_same else [key for key in current if key not in values]
        plain = self._builder.plain(values.values(), current, keys) if included else None
        if plain is not None:
            values, rest = dict(zip(values, plain, strict=True)), []
        else:
            values = dict(current) if is_same else {k: current.get(k, MISSING) for k in values}
            # Only `_match_tensor` replaces a placeholder that several items share.
            created = self._context.job.as_created if _is_in_item(keys) else ()
            has_placeholder = bool(created) and any((*keys, key) in created for key in current)
            if included and not self._context.exclude and not has_placeholder:
                rest = self._context.copies.into_plain(rows, current)
                if is_same and is_live and not rest:
                    return lambda: live
        makes: dict[Any, Make] = {}
        for key, value in rest:
            below = (*keys, key)
            wanted = included or self._context.include(below)
            if key not in current and current and wanted and self._unexpected(value, below):
                continue
            if key in current or wanted or _may_hold(value):
                makes[key] = self.match(value, current.get(key, MISSING), below, wanted)
        if included:
            # A plain value that is missing is no error, but another rank may have saved it.
            self._differences.lacks = self._differences.lacks or bool(gone)
            for key in gone:
                self._missing(current[key], (*keys, key))
        kept = {key for key in gone if self._context.exclude((*keys, key))}

        def make() -> Any:
            values.update((key, make()) for key, make in makes.items())
            new = {key: value for key, value in values.items() if value is not MISSING}
            if not is_live:
                return _types.make_mapping(saved, new, live) if new or included else live
            if not included:
                new = {**live, **new}  # Replaces the included entries only, and keeps the order.
            for key in gone:
                # Entries that the checkpoint lacks are deleted. Three kinds stay: excluded ones,
                # tensors and objects with `strict=False`, and values that are new in the script.
                stays = key in kept or (not self._differences.strict and _trained(live[key]))
                is_new = type(live) is dict and self._is_new((*keys, key))
                if included and (stays or is_new):
                    new[key] = live[key]
            if list(live) != list(new):
                live.clear()
            # The `update` of a Counter adds.
            (dict if type(live) is collections.Counter else type(live)).update(live, new)
            return live

        return make

    def _match_sequence(self, saved: Any, live: Any, keys: Keys, included: bool) -> Make:
        items = saved.items if isinstance(saved, _markers.Deque) else saved
        is_live = type(live) in _tree.SEQUENCES
        if not is_live:
            if not included and live is not MISSING:
                return lambda: live
            self._missing(live, keys)
        current: Sequence[Any] = live if is_live else ()
        if type(current) is not tuple:
            self._context.loads.backup.add_container(current)
        is_resized = (
            included and len(own(items, 0)) != len(current) and self._may_resize(live, keys)
        )
        items = own(items, 0 if is_resized else len(current))
        plain = self._builder.plain(items, current, keys) if included else None
        is_flat = plain is not None
        makes: list[Make] = []
        for index, value in enumerate(() if is_flat else items):
            below = (*keys, index)
            there = current[index] if index < len(current) else MISSING
            wanted = included or self._context.include(below)
            is_extra = there is MISSING and current and not is_resized
            if is_extra and wanted and self._unexpected(value, below):
                continue
            makes.append(self.match(value, there, below, wanted))
        if included and not is_resized:
            self._differences.lacks = self._differences.lacks or len(items) < len(current)
            for index in () if is_flat else range(len(items), len(current)):
                self._missing(current[index], (*keys, index))

        def make() -> Any:
            values = [make() for make in makes]
            while not included and len(values) > len(current) and values[-1] is MISSING:
                values.pop()  # Not included, and the live sequence is shorter.
            if not included and live is MISSING and not values:
                return MISSING
            new = [None if v is MISSING else v for v in values] if plain is None else plain
            if not included:
                new = [*new, *current[len(new) :]]
            if isinstance(saved, _markers.Deque):
                if type(live) is not collections.deque or live.maxlen != saved.maxlen:
                    return collections.deque(new, saved.maxlen)
                return _tree.refill(live, new)
            if type(saved) is tuple:
                return live if type(live) is tuple and _are_identical(live, new) else tuple(new)
            return _tree.refill(live, new) if type(live) is list else new

        return make

    def _may_resize(self, live: Any, keys: Keys) -> bool:
        """Whether training explains another length of `live`: it has the tensors that the script
        created for the saved job too, and no parameter or object.
        """
        as_created = self._context.job.as_created
        paths = _trained(live) if as_created and keys and type(live) in _tree.SEQUENCES else []
        return bool(paths) and all(
            (*keys, *at) in as_created and not getattr(_tree.at(live, at), "requires_grad", False)
            for at in paths
        )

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
            if is_live and _are_identical([getattr(live, name, MISSING) for name in names], new):
                return live
            if isinstance(saved, _markers.NamedTuple):
                return _types.make_named_tuple(saved, new, live)
            if not is_live or live.__dataclass_params__.frozen:
                return _types.make_dataclass(saved, new, live)
            for name, value in zip(names, new, strict=True):
                self._context.loads.backup.assign(live, name, value)
            return live

        return make

    def _match_node(self, tree: Any, live: Any, keys: Keys, included: bool) -> Make:
        """Plans a node of a JAX pytree. An NNX object is updated in place; any other is rebuilt."""
        rows = _jax.children(live) or []
        # The script may still use the dicts that it built this node from, as for a reference model.
        # So a frozen node gets copies, and the restore fills those.
        is_frozen = getattr(getattr(live, "__dataclass_params__", None), "frozen", False)
        copied = [key for key, old in rows if is_frozen and getattr(live, str(key), None) is old]
        current = dict(rows)
        copies = {key: _with_new_containers(current[key]) for key in copied}
        current.update(copies)
        match = self._match_mapping(tree, current, keys, included)

        def make() -> Any:
            new = match()
            changed = {key: new[key] for key, old in rows if new.get(key, old) is not old}
            for key in changed.keys() & copies.keys():
                self._context.loads.backup.assign(live, key, copies[key])
            if not _nnx.is_mutable(live):
                return _jax.rebuilt(live, [changed.get(key, old) for key, old in rows])
            if changed and _nnx.is_variable(live):
                first, value = self._variables.setdefault(id(live), (keys, new))
                if value is not new and not _jax.are_equal(value, new):
                    what = f"{place(first)} and {place(keys)}: saved with different values"
                    raise MismatchError(
                        f"{what}, but they are one variable in the state, which is now partly "
                        "restored. Create one of them as a copy, with nnx.clone",
                        [what],
                    )
            for key, old in rows:
                if key in changed:
                    self._context.loads.backup.add_undo(
                        functools.partial(_nnx.set_child, live, key, old)
                    )
                    _nnx.set_child(live, key, changed[key])
            return live

        return make


def _with_new_containers(live: Any) -> Any:
    """`live` with copies of the dicts and lists that hold JAX arrays."""
    if type(live) not in (dict, list, tuple):
        return live
    rows = {key: _with_new_containers(value) for key, value in _tree.items(live)}
    if not any(new is not live[key] or _jax.is_array(new) for key, new in rows.items()):
        return live
    return rows if type(live) is dict else type(live)(rows.values())


def _is_in_item(keys: Keys) -> bool:
    return int in map(type, keys)


def _are_identical(old: Sequence[Any], new: Sequence[Any]) -> bool:
    return len(old) == len(new) and all(map(operator.is_, old, new))


def _may_hold(saved: Any) -> bool:
    """Whether `include` may match a value inside `saved` although it does not match `saved`."""
    return isinstance(saved, _markers.Mapping | _markers.Object | _markers.Dataclass)


def _trained(live: Any, keys: Keys = ()) -> list[Keys]:
    """The paths of the tensors and objects in `live`."""
    return [
        at
        for at, leaf in _tree.leaves(live, keys, is_leaf=_nnx.is_mutable)
        if is_tensor(leaf) or is_object(leaf) or _nnx.is_mutable(leaf) or _encoded.accessors(leaf)
    ]
