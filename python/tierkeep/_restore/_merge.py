"""Merges the saved trees of all ranks, to find values that this rank needs and did not save.

The stages of a pipeline save different parts of one state, and a job with other ranks
divides the state in another way. The rank's own tree comes first. Values from other ranks
fill only what it lacks.
"""

from __future__ import annotations

from typing import Any

from tierkeep._restore import _rename
from tierkeep._state import _markers
from tierkeep._state._gaps import is_gap
from tierkeep._state.torch import _optimizers
from tierkeep._tierkeep import Found

#: Maps the names of tensors to (dtype as in safetensors, shape).
Table = dict[str, tuple[str, tuple[int, ...]]]


def add_rank(tree: Any, theirs: Any, shard: Found) -> None:
    """Adds to `tree` the values that only `theirs`, the tree of another `shard`, has."""
    elsewhere = shard.elsewhere
    for _, tensor in _rename.tensors(theirs):
        # A sharded tensor belongs to no single rank.
        if not tensor.name.endswith("#"):
            tensor.rank = elsewhere.get(tensor.name, shard.rank)
    _add(tree, theirs)


def _add(ours: Any, theirs: Any) -> None:
    """Adds to `ours` the values that only `theirs` has."""
    ours, theirs = _markers.bare(ours), _markers.bare(theirs)
    if is_gap(theirs):
        return
    if isinstance(ours, _markers.Foreign):
        ours.others.append(theirs)
        _add(ours.tree, theirs)
    elif isinstance(ours, _markers.Mapping) and isinstance(theirs, _markers.Mapping):
        there = {key: value for key, value in ours.entries if isinstance(key, str | int)}
        is_optimizer = "param_groups" in there and isinstance(there.get("state"), _markers.Mapping)
        for key, value in theirs.entries:
            if is_optimizer and key == "state":
                # An optimizer makes an empty entry for any parameter that it is asked about.
                for state in (there[key], value):
                    state.entries = [r for r in state.entries if _markers.children(r[1]) != {}]
            if is_optimizer and key == "param_groups":
                # The groups are matched by their parameters, not by their position.
                known = _optimizers.in_groups(ours)
                for group, names in zip(value, _optimizers.names_by_group(theirs), strict=False):
                    if any(isinstance(name, str) and name not in known for name in names):
                        there[key].append(group)
            elif key in there:
                _add(there[key], value)
            elif isinstance(key, str | int):
                ours.entries.append((key, _foreign(value, inner=False)))
    elif isinstance(ours, _markers.NamedTuple | _markers.Dataclass) and type(ours) is type(theirs):
        for name, value in theirs.fields.items():
            if name in ours.fields:
                _add(ours.fields[name], value)
    elif type(ours) is list and type(theirs) is list:
        for index, other in enumerate(theirs):
            if index == len(ours):
                ours.append(other if is_gap(other) else _foreign(other, inner=False))
            elif not is_gap(ours[index]):
                _add(ours[index], other)
            elif not is_gap(other):
                ours[index] = _foreign(other, inner=True)
    elif type(ours) is tuple and type(theirs) is tuple:
        for mine, other in zip(ours, theirs, strict=False):
            _add(mine, other)


def _foreign(tree: Any, *, inner: bool) -> Any:
    """Marks a value as saved by other ranks only, and every value below it too, because the ranks
    that have it may differ in each.
    """
    below = _markers.bare(tree)
    if is_gap(below):
        return below
    if isinstance(below, _markers.Mapping):
        below.entries = [(key, _foreign(value, inner=True)) for key, value in below.entries]
    elif isinstance(below, _markers.NamedTuple | _markers.Dataclass):
        below.fields = {name: _foreign(v, inner=True) for name, v in below.fields.items()}
    elif type(below) in (list, tuple):
        marked = type(below)(_foreign(value, inner=True) for value in below)
        if below is tree:
            tree = marked
        else:
            tree.tree = marked
    return _markers.Foreign(tree, [], inner)
