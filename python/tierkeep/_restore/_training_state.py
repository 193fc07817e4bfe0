"""Restores the checkpoint of a plain dict into the result of `training_state`, and the reverse.

The two differ in three ways. `training_state` calls the optimizer `optim`, saves it by the names of
its parameters (`_optimizers.py` converts that), and has an entry `rng`. Beside a plain dict, a loop
saves the random numbers in the record.

# Invariants

- A move needs both forms: one side has the keys and the named optimizer of `training_state`, and
  the other has a plain optimizer. Any other difference is reported as usual.
- An entry that the user renames is left to `rename`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from tierkeep._restore._builder import without_tensors
from tierkeep._restore._rename import Rename
from tierkeep._state import _markers, _old_json, _tree, _types
from tierkeep._state._rng import Rng
from tierkeep._state._script import Record
from tierkeep._state.torch import _optimizers
from tierkeep._state.torch._named_optimizer import NamedOptimizer

RNG = "rng"
_OPTIM = "optim"
#: The keys that the manual's dicts have for the optimizer.
_OF_DICT = ("optimizer", _OPTIM)


class Move(NamedTuple):
    """From the form of a checkpoint to that of the state."""

    #: The optimizer's key in the checkpoint, and in the state.
    old: str
    new: str
    is_from_dict: bool

    def tree(self, saved: _markers.Mapping) -> _markers.Mapping:
        """`saved` with the optimizer under its new key."""
        if any(key == self.new for key, _ in saved.entries):
            return saved
        rows = [(self.new if key == self.old else key, value) for key, value in saved.entries]
        return _markers.Mapping(saved.kind, rows, saved.factory)

    def record(self, record: Record) -> Record:
        """`record` with the optimizer's paths under its new key."""
        changes = dict(record.trainable or {})
        if "groups" in changes:
            changes["groups"] = self._moved(changes["groups"])
        values, params = self._moved(record.values), self._moved(record.params)
        replaced = self._moved(record.replaced or {})
        return record._replace(values=values, params=params, trainable=changes, replaced=replaced)

    def _moved(self, by_path: dict[str, Any]) -> dict[str, Any]:
        moved = {}
        for path, value in by_path.items():
            top, slash, rest = path.partition("/")
            moved[self.new + slash + rest if top == self.old else path] = value
        return moved


def find(tree: Any, state: Any, rename: Rename | None) -> Move | None:
    """The move from the saved `tree` to `state`, if they have these two forms."""
    if type(state) not in _tree.DICTS or not isinstance(tree, _markers.Mapping):
        return None
    if "model" not in state:
        return None
    saved = _markers.children(tree) or {}
    old = next((key for key in _OF_DICT if key in saved), None)
    new = next((key for key in _OF_DICT if key in state), None)
    if old is None or new is None or (old != new and (old in state or new in saved)):
        return None
    if isinstance(rename, Mapping) and rename.get(old, new) != new:
        return None
    lives = _each(state[new])
    kinds = {type(name) for one in _each(saved[old]) for name in _params_of(one)}
    is_named = all(isinstance(one, NamedOptimizer) for one in lives)
    if kinds == {int} and is_named and new == _OPTIM and isinstance(state.get(RNG), Rng):
        return Move(old, new, True)
    is_plain = all(map(_types.is_optimizer, lives))
    if kinds == {str} and is_plain and old == _OPTIM and _has_numbers(tree):
        return Move(old, new, False)
    return None


def take_numbers(tree: _markers.Mapping) -> Any:
    """Removes the saved `Rng` from `tree`, and returns it. None if there is none."""
    saved = next((value for key, value in tree.entries if key == RNG), None)
    tree.entries = [row for row in tree.entries if row[0] != RNG]
    return saved


def numbers_of_loop(record: Record | None) -> dict[str, Any] | None:
    """The state of an `Rng` that `_job/loop/progress.py` has saved, or None."""
    stored = record.loop if record is not None else None
    if isinstance(stored, str):
        numbers = _old_json.decoded(json.loads(stored).get(RNG))
    else:
        numbers = without_tensors(_markers.at(stored, RNG), ())
    return cast("dict[str, Any] | None", numbers)


def _has_numbers(tree: Any) -> bool:
    return _markers.at(tree, RNG, "python") is not None


def _each(value: Any) -> list[Any]:
    return value if type(value) is list else [value]


def _params_of(saved: Any) -> set[Any]:
    """The numbers or names of the parameters, if `saved` is an optimizer."""
    tree = saved.tree if isinstance(saved, _markers.Object) else None
    return _optimizers.in_groups(tree) if isinstance(tree, _markers.Mapping) else set()
