"""Divides the saved optimizers of a pipeline among the live ones, by the names of their parameters.

A rank stores the optimizers of its stages in a list. With another split of the pipeline, the
moments of a parameter are at another position in that list, or in the list of another rank.
"""

from __future__ import annotations

from typing import Any

from tierkeep._state import _markers
from tierkeep._state._markers import here
from tierkeep._state.torch import _optimizers
from tierkeep._state.torch._named_optimizer import NamedOptimizer


def are_of_stages(live: Any) -> bool:
    """Whether `live` is the optimizer of a pipeline's stages, or a list of such optimizers."""
    lives = live if type(live) is list else [live]
    return bool(lives) and all(isinstance(one, NamedOptimizer) and one.is_of_stage for one in lives)


def regrouped(saved: Any, live: Any) -> Any:
    """`saved` with one optimizer for each in `live`, if these are the optimizers of stages."""
    if not are_of_stages(live):
        return saved
    lives = live if type(live) is list else [live]
    trees = [_markers.bare(here(one)) for one in (saved if type(saved) is list else [saved])]
    if not all(map(_is_named, trees)):
        return saved
    saved_names = [_optimizers.in_groups(tree) for tree in trees]
    names = [set(one.tierkeep_params()) for one in lives]
    if (type(saved) is list) == (type(live) is list) and saved_names == names:
        return saved
    # The first optimizer reports the parameters that none has.
    unknown = set().union(*saved_names).difference(*names)
    made = []
    for index, own in enumerate(names):
        made.append(_markers.Object(_selected(trees, own, unknown if index == 0 else set())))
    return made if type(live) is list else made[0]


def _is_named(tree: Any) -> bool:
    """Whether `tree` has only moments and groups, with names for their parameters."""
    if not isinstance(tree, _markers.Mapping):
        return False
    if {key for key, _ in tree.entries} != {"state", "param_groups"}:
        return False
    names = _optimizers.in_groups(tree)
    has_only_moments = all(key in names for key, _ in _moments(tree))
    return has_only_moments and all(isinstance(name, str) for name in names)


def _moments(tree: _markers.Mapping) -> list[tuple[Any, Any]]:
    return list(getattr(here(dict(tree.entries)["state"]), "entries", ()))


def _selected(trees: list[Any], names: set[str], unknown: set[str]) -> _markers.Mapping:
    """One saved optimizer with the moments of `names`, and the groups of these and of `unknown`."""
    moments: dict[str, Any] = {}
    groups = []
    left = names | unknown
    for tree in trees:
        for name, value in _moments(tree):
            if name in names:
                moments.setdefault(name, value)
        rows = zip(_optimizers.saved_groups(tree), _optimizers.names_by_group(tree), strict=True)
        for group, members in rows:
            params = [name for name in members if name in left]
            left.difference_update(params)
            if params:
                options = {key: here(value) for key, value in here(group).entries}
                options["params"] = params
                groups.append(_dict(options))
    return _dict({"state": _dict(moments), "param_groups": groups})


def _dict(entries: dict[str, Any]) -> _markers.Mapping:
    return _markers.Mapping("dict", list(entries.items()), None)
