"""Finds the weights of a live state, and replaces those that are immutable."""

from __future__ import annotations

import copy
from collections.abc import Hashable, Mapping
from typing import Any

from tierkeep._restore._copy_plan import facts_of
from tierkeep._restore._loads import Stage
from tierkeep._restore._objects import stage_of
from tierkeep._state import _jax, _nnx, _sharded, _subclasses, _tree, _types
from tierkeep._state._paths import Keys
from tierkeep._state._tree import is_object, is_tensor
from tierkeep._state.torch import _modules, _tensors
from tierkeep._state.torch._trained import Trained


def leaves(state: Any) -> list[tuple[Keys, Any]]:
    """The tensors and objects of a state. A JAX optimizer or generator counts as one object."""
    return _tree.leaves(state, is_leaf=_is_progress)


def _is_progress(live: Any) -> bool:
    """Whether this is the state of an optimizer, a metric or a generator of JAX."""
    modules = (
        "optax.",
        "flax.nnx.training.optimizer",
        "flax.nnx.training.metrics",
        "flax.nnx.rnglib",
    )
    is_known = any(cls.__module__.startswith(modules) for cls in type(live).__mro__)
    # These two hold the weights themselves.
    return is_known and type(live).__name__ not in ("ModelAndOptimizer", "LookaheadParams")


def modules(state: Any) -> dict[Keys, Any]:
    """The torch modules of a state. With `trainable_only`, each is a `Trained`."""
    return {keys: live for keys, live in leaves(state) if is_module(live)}


def tensors(state: Any) -> dict[Keys, Any]:
    """The tensors outside of objects, except those in which a JAX state keeps its progress."""
    return {
        keys: live
        for keys, live in leaves(state)
        if is_tensor(live) and not (_jax.is_array(live) and _is_progress_array(keys, live))
    }


def _is_progress_array(keys: Keys, array: Any) -> bool:
    if _jax.is_key(array) or "opt_state" in keys:
        return True
    is_raw_key = array.shape == (2,) and array.dtype == "uint32"
    return bool(is_raw_key or (not array.shape and keys[-1:] in (("step",), ("epoch",))))


def weights(state: Any) -> dict[Keys, Any]:
    """The tensors inside and outside of modules."""
    inside = {
        (*keys, name): value
        for keys, module in modules(state).items()
        for name, value in _modules.module_state(module).items()
        if is_tensor(value)
    }
    return inside | tensors(state)


def holds_weights(live: Any) -> bool:
    """Whether this is an object that may have weights, but is no module."""
    is_holder = is_object(live) and not is_module(live) and stage_of(live) is Stage.HOLDER
    return is_holder and not type(live).__module__.startswith("tierkeep.")


def has_copy(holder: Any, of: Mapping[Keys, Any]) -> bool:
    """Whether an object has its own copy of a weight, as an EMA or a schedule-free optimizer does.
    Constants, such as the moments of a new optimizer, do not count.
    """
    if not _is_progress(holder) and not holds_weights(holder):
        return False
    rows = [(keys, live) for keys, live in of.items() if not _tensors.is_lazy(live)]
    shapes = {tuple(live.shape) for _, live in rows if live.shape and 0 not in live.shape}
    if _is_progress(holder):
        return any(
            hasattr(held, "devices")
            and held.shape in shapes
            and "float" in str(held.dtype)
            and bool(held.min() != held.max())
            and any(
                hasattr(live, "devices") and live.shape == held.shape and bool((live == held).all())
                for _, live in rows
            )
            for _, held in _tree.leaves(holder)
        )
    shared = {identity(live, keys) for keys, live in rows}
    return any(
        library(held) == "torch"
        and not _tensors.is_lazy(held)
        and tuple(held.shape) in shapes
        and held.is_floating_point()
        and identity(held, keys) not in shared
        and bool(getattr(held, "_local_tensor", held).any())
        for keys, held in weights(holder.state_dict()).items()
    )


def replaced(live: Any, new: Mapping[Keys, Any], seen: dict[int, Any]) -> Any:
    """`live` with new values at some paths. Mutable containers change in place, except at their
    second path, as in `{"params": params, "ema": params}`. `seen` collects them by id.
    """
    if not new or () in new:
        return new.get((), live)
    if id(live) in seen and not _nnx.is_mutable(live):
        live = copy.copy(live)
    seen[id(live)] = live
    below: dict[Any, dict[Keys, Any]] = {}
    for keys, value in new.items():
        below.setdefault(keys[0], {})[keys[1:]] = value
    old = dict(_tree.items(_tree.children(live)))
    values = old | {key: replaced(old[key], rows, seen) for key, rows in below.items()}
    if _tree.is_node(live) and not _nnx.is_mutable(live):
        return _jax.rebuilt(live, list(values.values()))
    if not (changed := [key for key in below if values[key] is not old[key]]):
        return live
    if isinstance(live, tuple):
        return getattr(live, "_make", tuple)(values.values())
    if getattr(getattr(type(live), "__dataclass_params__", None), "frozen", False):
        live = copy.copy(live)
    for key in changed:
        if type(live) in _tree.DICTS + _tree.SEQUENCES:
            live[key] = values[key]
        else:
            _nnx.set_child(live, key, values[key])
    return live


def identity(live: Any, keys: Keys) -> Hashable:
    """A value that is equal for tied tensors, also if `state_dict` has detached them."""
    has_parts = _subclasses.has_parts(_sharded.local_of(live))
    if not _tensors.is_lazy(live) and not _jax.is_array(live) and not has_parts:
        facts = facts_of(live, keys)
        parts = [box.local for box in facts["sharded"].boxes] if "sharded" in facts else [live]
        of_parts = [facts_of(part, keys) for part in parts]
        if parts and all(part.get("contiguous") for part in of_parts):
            return tuple((part["device"], part["span"]) for part in of_parts)
    return id(live)


def is_module(live: Any) -> bool:
    return isinstance(live, Trained) or _types.is_module(live)


def library(live: Any) -> str:
    return "torch" if _types.is_torch_tensor(live) else "numpy"
