"""Makes a container that was saved at several paths one object again."""

from __future__ import annotations

import collections
from typing import Any

from tierkeep._restore._builder import Make
from tierkeep._restore._context import Context
from tierkeep._restore._rename import Rename, new_path_if_known
from tierkeep._state import _jax, _nnx, _tree
from tierkeep._state._paths import Keys
from tierkeep._state.torch._taken_apart import with_children
from tierkeep._tierkeep import split_path


def joining(context: Context, aliases: list[list[str]], rename: Rename | None, make: Make) -> Make:
    """`make`, which produces the state, with the `aliases` of the checkpoint's record joined."""
    groups: dict[str, list[str]] = {}
    for first, other in aliases:
        groups.setdefault(first, [first]).append(other)

    def is_restored(keys: Keys) -> bool:
        is_kept = context.exclude.covers(keys) or context.exclude.may_match_below(keys)
        return context.include.covers(keys) and not is_kept

    def joined() -> Any:
        moved = ([new_path_if_known(path, rename) for path in one] for one in groups.values())
        places = [[*filter(is_restored, map(tuple, map(split_path, one)))] for one in moved]
        lives = {keys: _tree.at(context.state, keys) for one in places for keys in one}
        state = make()
        for paths in places:
            values = {at: one for at in paths if _is_mutable(one := _tree.at(state, at))}
            # The script may have a variable for a container that it has created itself.
            own = (one for at, one in values.items() if one is lives[at])
            kept = next(own, next(iter(values.values()), None))
            for keys, value in values.items():
                if type(value) is type(kept):
                    state = _with_value(state, keys, kept)
        return state

    return joined


def _is_mutable(live: Any) -> bool:
    if type(live) in (*_tree.DICTS, list, collections.deque, set) or _nnx.is_mutable(live):
        return True
    params = getattr(live, "__dataclass_params__", None)
    return params is not None and not params.frozen and not _tree.is_object(live)


def _with_value(live: Any, keys: Keys, value: Any) -> Any:
    """`live` with `value` at the path `keys`. It is a copy only if `live` is immutable."""
    if not keys:
        return value
    key, old = keys[0], _tree.at(live, keys[:1])
    if (new := _with_value(old, keys[1:], value)) is old:
        return live
    if _tree.is_node(live) and not _is_mutable(live):
        rows = _jax.children(live) or []
        return _jax.rebuilt(live, [new if name == key else one for name, one in rows])
    if not _is_mutable(live):
        return with_children(live, {key: new})
    if type(live) in _tree.DICTS or type(live) in _tree.SEQUENCES:
        live[key] = new
    else:
        _nnx.set_child(live, key, new)
    return live
