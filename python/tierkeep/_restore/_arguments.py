"""Plans the argument of an object's `load_state_dict`.

The object's current `state_dict()` is the template. It supplies what a checkpoint does not store:
devices, shardings, strides, classes, and objects inside the state.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

from tierkeep._restore import _nested, _sharded_subclasses
from tierkeep._restore._builder import Make, key_of
from tierkeep._restore._context import Context
from tierkeep._restore._copy_plan import facts_of
from tierkeep._restore._loads import Load, Stage
from tierkeep._state import _encoded, _jax, _jax_refs, _markers, _omegaconf, _tree
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _stateful, _tensors


def planned(context: Context, saved: Any, like: Any, keys: Keys, *, in_place: bool = False) -> Make:
    """Plans `saved` in new containers. Tensors get new memory, because the object may keep them.
    With `in_place`, the tensors of `like` are filled instead if they fit.
    """
    builder = context.builder
    if context.exclude(keys):
        return lambda: like
    if isinstance(saved, _markers.Foreign):
        saved = builder.foreign(saved, keys)
    if _sharded_subclasses.applies(context, saved, like):
        return _sharded_subclasses.planned(context, saved, like, keys, in_place=False)
    if isinstance(saved, _markers.Tensor) and _tree.is_tensor(like):
        return _tensor(context, saved, like, keys, in_place)
    kind = _encoded.kind_of(saved)
    if kind in (_encoded.Key, _encoded.Widened) and (
        _jax_refs.is_ref(like) or _jax.is_narrow(like)
    ):
        return context.match(saved, like, keys, True)
    if isinstance(saved, _markers.Object) and _tree.is_node(like):
        return context.match(saved, like, keys, True)
    is_nested = isinstance(saved, _markers.Object) and _tree.is_object(like)
    if is_nested or (kind is _encoded.State and _encoded.accessors(like)):
        # `state_dict()` returns this object itself, so `load_state_dict` gets it too (`_nested`).
        context.loads.nested += 1
        with context.copies.reading_first(False):
            return context.match(saved, like, keys, True)
    if like is MISSING:
        return builder.make(saved, keys)
    if _omegaconf.is_config(like):
        make = planned(context, saved, _omegaconf.plain(like), keys)
        return lambda: _omegaconf.updated(copy.deepcopy(like), make())
    is_dict = isinstance(saved, _markers.Mapping) and isinstance(like, dict)
    if is_dict and (add_moments := context.held.get(id(like.get("state")))):
        like = {**like, "state": add_moments(saved, keys)}
    # The tensors of parameter groups are filled after the load, if at all (`_addresses`).
    is_groups = keys[-1:] == ("param_groups",)
    below = functools.partial(planned, context, in_place=in_place and not is_groups)
    return builder.make(saved, keys, like, below)


def _tensor(
    context: Context, saved: _markers.Tensor, like: Any, keys: Keys, in_place: bool
) -> Make:
    builder, copies = context.builder, context.copies
    if _tensors.is_lazy(like) or _encoded.is_composite(like):
        return builder.make(saved, keys)
    facts, (dtype, shape) = facts_of(like, keys), builder.entry(saved, keys)
    fits = (facts["dtype"], facts["shape"]) == (dtype, shape)
    if _jax.is_array(like):
        return copies.into_array(saved, like, keys) if fits else builder.make(saved, keys)
    is_free = "sharded" in facts or key_of(saved, shape) not in builder.targets
    if saved.name in builder.strides and hasattr(like, "stride"):
        fits &= list(like.stride()) == builder.strides[saved.name]
    in_place |= context.allocated.pop(id(like), None) is not None
    if in_place and fits and is_free and facts.get("writable", True) and not saved.param:
        copies.into(saved, like, keys, facts)
        return lambda: like
    if "sharded" in facts and facts["shape"] == shape:
        return copies.sharded_like(saved, like, keys)
    make = builder.make(saved, keys, like)
    key = (key_of(saved, shape), id(like))

    def placed() -> Any:
        """A tensor with several paths, such as the rate of two groups, stays one tensor."""
        if (tensor := context.placed.get(key)) is None:
            tensor = context.placed[key] = _tensors.placed_like(make(), like)
        return tensor

    return placed


def load_with_undo(
    context: Context,
    saved: Any,
    live: Any,
    keys: Keys,
    *,
    stage: Stage,
    now: Any,
    load: Callable[[Any, Any, str], None] = _stateful.load,
    like: Any = MISSING,
    adapt: Callable[[Any], Any] = lambda state: state,
) -> None:
    """Plans an object whose `load_state_dict` may refuse. Its tensors are read first.

    Args:
        load: gets the object, a state and its path.
        now: the object's current state.
        like: the template, if it is not `now`.
        adapt: changes the saved state before the object gets it.
    """
    where, nested = place(keys), context.loads.nested
    with context.copies.reading_first():
        make = planned(context, saved, now if like is MISSING else like, keys)
    if context.loads.nested > nested:
        stage = max(stage, Stage.HOLDER)

    def put(state: Any) -> None:
        _nested.load(context.loads, live, state, lambda given: load(live, given, where))

    context.loads.add(Load(where, live, stage, lambda: put(adapt(make())), now, put))
