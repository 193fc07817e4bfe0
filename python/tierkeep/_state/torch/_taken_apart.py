"""Saves sharded tensors whose shards are subclasses with several parts.

The walk of a save knows only plain shards. So it gets a copy of the state's structure, in which
each such tensor is a `ShardedSubclass`. No tensor is copied. Other states do not pay for this,
because it begins only after a walk has refused such a tensor.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from tierkeep._state import _encoded, _sharded, _subclasses, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _expanded
from tierkeep._tierkeep import describe, join_path
from tierkeep.errors import InvalidError

T = TypeVar("T")


class TakenApart:
    """Gives the states of one rank to the core. A save does not look into `allow_pickle` types."""

    def __init__(self, allow_pickle: Collection[str]) -> None:
        self._allow_pickle = allow_pickle
        self._is_needed = False

    def call(self, walk: Callable[[Any], T], state: Any) -> T:
        """Calls `walk`, which must change nothing if it refuses the state."""
        if not self._is_needed:
            try:
                return walk(state)
            except InvalidError as error:
                if not isinstance(error.__cause__, _sharded.HasPartsError):
                    raise
            self._is_needed = True
        return walk(_Copy(self._allow_pickle).of(state, ()))


class _Copy:
    def __init__(self, allow_pickle: Collection[str]) -> None:
        self._allow_pickle = allow_pickle
        # By id: a value and its copy. Holding the former keeps its id from being reused.
        self._copies: dict[int, tuple[Any, Any]] = {}

    def of(self, live: Any, keys: Keys) -> Any:
        kind = type(live)
        if kind in _tree.SCALARS or kind in _types.plain_tensor_types():
            return live
        if len(keys) > _tree.DEPTH_MAX or _types.name_of(kind) in self._allow_pickle:
            return live
        if id(live) not in self._copies:
            self._copies[id(live)] = live, live  # The save reports a cycle.
            self._copies[id(live)] = live, self._new(live, keys)
        return self._copies[id(live)][1]

    def _new(self, live: Any, keys: Keys) -> Any:
        if hasattr(type(live), "__create_chunk_list__"):
            return _encode(live, keys)
        if _tree.is_object(live) and not _tree.is_tensor(live):
            stand_in = _expanded.stand_in(live, keys)
            vars(stand_in)["state"] = self.of(stand_in.state, keys)
            return stand_in
        below = _tree.children(live)
        if not below or _tree.are_scalars(below.values() if isinstance(below, dict) else below):
            return live
        changed = {}
        for key, value in _tree.items(below):
            new = self.of(value, (*keys, key))
            if new is not value:
                changed[key] = new
        return with_children(live, changed) if changed else live


def with_children(live: Any, changed: dict[Any, Any]) -> Any:
    """A copy of the container `live`, with other values at these keys."""
    if isinstance(live, tuple):
        rows = _tree.items(_tree.children(live))
        return tuple.__new__(type(live), [changed.get(key, value) for key, value in rows])
    new = copy.copy(live)
    for key, value in changed.items():
        if type(live) in _tree.DICTS or type(live) in _tree.SEQUENCES:
            new[key] = value
        elif dataclasses.is_dataclass(live):
            object.__setattr__(new, key, value)
    return new


def _encode(tensor: Any, keys: Keys) -> Any:
    try:
        sharded = _sharded.layout_of(tensor)
        assert sharded is not None
        if not any(_subclasses.has_parts(box.local) for box in sharded.boxes):
            return tensor
        shards = {}
        for box in sharded.boxes:
            shards[_encoded.shard_key(box.offset)] = _encode_part(box.local, box, sharded)
    except InvalidError as error:
        raise InvalidError(f"cannot store {place(keys)}: {error}") from None
    return _encoded.ShardedSubclass(join_path(keys), sharded.shape, tensor.dtype, shards)


def _encode_part(part: Any, box: _sharded.Box, sharded: _sharded.Sharded) -> Any:
    """Plain parts become sharded tensors of one box, so that replicas are stored only once, and
    any rank can read them by their name.
    """
    if _subclasses.has_parts(part):
        subclass = _encoded.encode(part)
        parts = {name: _encode_part(one, box, sharded) for name, one in subclass.tensors.items()}
        return subclass._replace(tensors=parts)
    if not _tree.is_tensor(part):
        return part
    pieces = _sharded.Pieces(describe(part)["shape"], part.dtype)
    pieces.ranks = sharded.ranks
    if part.numel():
        pieces.boxes.append(_sharded.Box((0,) * part.ndim, part, box.ranks))
    return pieces
