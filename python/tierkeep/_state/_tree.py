"""The structure of a live state: its containers, tensors and objects.

# Invariants

- `children` is the only Python function that knows which types are containers. It agrees with the
  walk of a save (`python/src/tree/walk.rs`), so a check sees exactly what is saved.
- `leaves` refuses a state that contains itself or exceeds a limit, in the words of a save.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from tierkeep._state import _jax, _omegaconf, _types
from tierkeep._state._paths import Keys, place
from tierkeep.errors import InvalidError

#: The same as `VALUE_DEPTH_MAX` in the core.
DEPTH_MAX = 40
#: The same as in `python/src/tree/limits.rs`.
_VALUES_MAX = 10_000_000
#: Types whose values have no children, and are restored as they are stored.
SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
DICTS = (dict, collections.OrderedDict, collections.defaultdict, collections.Counter)
SEQUENCES = (list, tuple, collections.deque)

Children = dict[Any, Any] | Sequence[Any]


def is_tensor(live: Any) -> bool:
    """Whether `live` is a tensor of torch, or an array of numpy or JAX."""
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
    return _types.is_torch_tensor(live) or type(live) is ndarray or _jax.is_array(live)


def is_object(live: Any) -> bool:
    """Whether `live` has `state_dict` and `load_state_dict`."""
    return (
        not isinstance(live, type)
        and hasattr(live, "state_dict")
        and hasattr(live, "load_state_dict")
        # `nnx.Rngs` has every attribute.
        and (hasattr(type(live), "state_dict") or not _jax.is_node(live))
    )


def children(live: Any) -> Children | None:
    """The children of a container, by key or by index. None for any other value: tensors and
    objects are leaves.
    """
    kind = type(live)
    if kind in DICTS or kind in SEQUENCES:
        found: Children = live
        return found
    if kind in SCALARS or live is _types.MISSING:
        return None
    if _omegaconf.is_config(live):
        return children(_omegaconf.plain(live))
    if isinstance(live, type) or is_tensor(live) or is_object(live):
        return None
    if isinstance(live, tuple) and len(names := getattr(live, "_fields", ())) == len(live):
        return dict(zip(names, live, strict=True))
    if (rows := _jax.children(live)) is not None:
        return dict(rows)
    if dataclasses.is_dataclass(live):
        return {field.name: getattr(live, field.name, None) for field in dataclasses.fields(live)}
    return None


def is_node(live: Any) -> bool:
    """Whether `live` is a container whose class is registered with JAX."""
    kind = type(live)
    if kind in SCALARS or kind in DICTS or kind in SEQUENCES or is_tensor(live):
        return False
    is_named_tuple = isinstance(live, tuple) and hasattr(live, "_fields")
    return not is_named_tuple and _jax.is_node(live) and not is_object(live)


def are_scalars(values: Collection[Any]) -> bool:
    """Whether all `values` are numbers, strings or None, or all are tuples of these."""
    return _are_all(values, SCALARS)


def child(below: Children, key: Any) -> Any:
    """One child in a result of `children`; MISSING if there is none."""
    if isinstance(below, dict):
        return below.get(key, _types.MISSING)
    return below[key] if type(key) is int and 0 <= key < len(below) else _types.MISSING


def items(below: Children | None) -> Iterator[tuple[Any, Any]]:
    """The (key, child) pairs of a result of `children`."""
    return iter(below.items()) if isinstance(below, dict) else enumerate(below or ())


def leaves(
    state: Any,
    keys: Keys = (),
    *,
    tensors: bool = True,
    is_leaf: Callable[[Any], bool] | None = None,
) -> list[tuple[Keys, Any]]:
    """The values in the containers of `state` with their paths, except numbers and strings.

    Args:
        keys: the path of `state`.
        tensors: if False, also skips plain tensors of torch, which is much faster.
        is_leaf: containers for which this is true are listed instead of entered.

    Raises:
        InvalidError: the state contains itself, or has too many levels or values.
    """
    skipped = SCALARS if tensors else SCALARS.union(_types.plain_tensor_types())
    plain = _types.plain_tensor_types()
    parents: list[int] = []
    # For each container by id: itself, its children that matter, and the number of its leaves. A
    # container that is at many paths is entered only once, so the count is known before the list.
    known: dict[int, tuple[Any, list[tuple[Any, Any]], int]] = {}

    def count(live: Any, keys: Keys) -> int:
        if type(live) in plain:
            return 1
        if id(live) in known:
            return known[id(live)][2]
        below = None if is_leaf is not None and is_leaf(live) else children(live)
        if below is None:
            return 1
        if id(live) in parents:
            raise InvalidError(f"cannot store {place(keys)}: it contains itself")
        rows, total = [], 0
        if not _are_all(below.values() if isinstance(below, dict) else below, skipped):
            if len(parents) >= DEPTH_MAX:
                why = f"the state is nested deeper than {DEPTH_MAX} levels"
                raise InvalidError(f"cannot store {place(keys)}: {why}")
            parents.append(id(live))
            for key, value in items(below):
                if type(value) not in skipped and (more := count(value, (*keys, key))):
                    rows.append((key, value))
                    total += more
            parents.pop()
        if total > _VALUES_MAX:
            why = f"the state has more than {_VALUES_MAX} values: put numbers into an array"
            raise InvalidError(f"cannot store {place(keys)}: {why}")
        known[id(live)] = live, rows, total
        return total

    def listed(live: Any, keys: Keys) -> Iterator[tuple[Keys, Any]]:
        if id(live) not in known:
            yield keys, live
            return
        for key, value in known[id(live)][1]:
            yield from listed(value, (*keys, key))

    try:
        return (
            list(listed(state, keys)) if type(state) not in skipped and count(state, keys) else []
        )
    finally:
        known.clear()  # The functions above are in reference cycles, and must not keep the state.


def _are_all(values: Collection[Any], kinds: frozenset[type]) -> bool:
    """Whether each of `values` has one of these types, or all are tuples of such values."""
    found = set(map(type, values))
    if found == {tuple}:
        found = set(map(type, itertools.chain.from_iterable(values)))
    return found <= kinds


def at(state: Any, keys: Keys) -> Any:
    """The value at a path inside the containers of `state`; None if there is none."""
    for key in keys:
        is_dict = type(state) is dict  # A shortcut, because each save calls this.
        state = state.get(key) if is_dict else child(children(state) or (), key)
    return None if state is _types.MISSING else state


def refill(live: Any, contents: Any) -> Any:
    """Gives a dict, list, deque or set these contents in place, and returns it."""
    live.clear()
    (live.extend if isinstance(live, list | collections.deque) else live.update)(contents)
    return live
