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
from typing import Any, NamedTuple

from tierkeep._state import _jax, _omegaconf, _types
from tierkeep._state._paths import Keys, place
from tierkeep._tierkeep import list_leaves
from tierkeep.errors import InvalidError

#: The same as `VALUE_DEPTH_MAX` in the core.
DEPTH_MAX = 40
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
    found = set(map(type, values))
    if found == {tuple}:
        found = set(map(type, itertools.chain.from_iterable(values)))
    return found <= SCALARS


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
        tensors: if False, also skips plain tensors of torch and numpy, which is much faster.
        is_leaf: containers for which this is true are listed instead of entered. It is not asked
            about the built-in containers inside a long list.

    Raises:
        InvalidError: the state contains itself, or has too many levels or values.
    """
    numpy = sys.modules.get("numpy")
    arrays = (*_types.plain_tensor_types(), getattr(numpy, "ndarray", None))
    skipped = (*SCALARS, *(() if tensors else (*arrays, *_numpy_scalars(numpy))))
    return list_leaves(state, keys, _Rules(skipped, arrays, is_leaf, children, _refuse(keys)))


class _Rules(NamedTuple):
    """See `python/src/tree/leaves.rs`."""

    skipped: tuple[Any, ...]
    listed: tuple[Any, ...]
    is_leaf: Callable[[Any], bool] | None
    children: Callable[[Any], Children | None]
    refuse: Callable[[list[Any], str], None]


def _numpy_scalars(numpy: Any) -> list[Any]:
    return [getattr(numpy, name, None) for name in ("float32", "float64", "int64", "bool_")]


def _refuse(root: Keys) -> Callable[[list[Any], str], None]:
    def refuse(keys: list[Any], why: str) -> None:
        raise InvalidError(f"cannot store {place((*root, *keys))}: {why}")

    return refuse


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
