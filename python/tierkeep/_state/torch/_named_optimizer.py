"""`NamedOptimizer`: an optimizer whose state uses the names of its parameters, not their order."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from tierkeep._state import _markers
from tierkeep._state.torch import _masks, _optimizers, _wrappers


class NamedOptimizer:
    """An optimizer of torch, and the name of each of its parameters.

    Args:
        optimizer: of torch, or one with its `state_dict`.
        names: of the parameters of each group.
    """

    def __init__(self, optimizer: Any, names: list[list[str]]) -> None:
        self.optimizer = optimizer
        self._names = names
        #: It trains stages of a pipeline, whose parameters another optimizer may have saved.
        self.is_of_stage = False

    @classmethod
    def of(cls, optimizer: Any, names: list[str]) -> NamedOptimizer:
        """Takes the names of all parameters in one list, in the order of the groups."""
        left = iter(names)
        groups = [[next(left) for _ in group["params"]] for group in optimizer.param_groups]
        return cls(optimizer, groups)

    def names(self) -> list[list[str]]:
        """The names of the parameters of each group."""
        return self._names

    def known_names(self) -> Collection[str]:
        """All names that a saved parameter may have here."""
        return self.tierkeep_params()

    def tierkeep_params(self) -> dict[str, Any]:
        """The parameters by name. Moments go to the device of their parameter,
        and are sharded like it.
        """
        groups = zip(self.names(), self.optimizer.param_groups, strict=True)
        return {
            name: param
            for names, group in groups
            for name, param in zip(names, group["params"], strict=True)
        }

    def state_dict(self) -> dict[str, Any]:
        """The optimizer's state, with names in place of the parameters' numbers."""
        tree, of_groups = self.optimizer.state_dict(), self.names()
        names = dict(enumerate(name for group in of_groups for name in group))
        groups = zip(tree["param_groups"], of_groups, strict=True)
        return {
            **tree,
            # Some optimizers keep values that belong to no parameter here, under other keys.
            "state": {names.get(key, key): value for key, value in tree["state"].items()},
            "param_groups": [{**group, "params": list(params)} for group, params in groups],
        }

    def load_state_dict(self, tree: dict[str, Any]) -> None:
        """Loads `tree` without casting its tensors. A parameter group that
        is new keeps its settings.
        """
        saved, groups = tree["state"], tree["param_groups"]
        by_name = {name: group for group in groups for name in group["params"]}
        params = self.tierkeep_params()
        state = {key: v for key, v in saved.items() if key not in by_name and key not in params}
        loaded: list[dict[str, Any]] = []
        number, of_groups = 0, self.names()
        for index, names in enumerate(of_groups):
            known = next((by_name[name] for name in names if name in by_name), None)
            if known is None and len(groups) == len(of_groups):
                known = groups[index]
            if known is None:
                known = self.optimizer.param_groups[index]
            indices = range(number, number + len(names))
            state.update(
                (at, saved[name]) for at, name in zip(indices, names, strict=True) if name in saved
            )
            # The saved `param_names` are in the saved order, which may be another one.
            group = {key: value for key, value in known.items() if key != "param_names"}
            if "param_names" in (live := self.optimizer.param_groups[index]):
                group["param_names"] = live["param_names"]
            loaded.append({**group, "params": list(indices)})
            number += len(names)
        _optimizers.load_optimizer(
            self.optimizer, {**tree, "state": state, "param_groups": loaded}, "optim"
        )


def with_live_names(tree: Any, live: Collection[str]) -> Any:
    """The saved state of a named optimizer, with the names that its parameters have in `live`.
    The two may differ in their wrappers, and in the names that pruning gives.
    """
    if not isinstance(tree, _markers.Mapping):
        return tree
    names = _optimizers.in_groups(tree)
    pruned = _masks.renames(names, live)
    in_groups = _wrappers.renames(names, live) | pruned

    def renamed(saved: Any, path: tuple[str, ...]) -> Any:
        if isinstance(saved, _markers.Foreign):
            return _markers.Foreign(renamed(saved.tree, path), saved.others, saved.inner)
        if isinstance(saved, _markers.Mapping) and path == ("state",):
            rows = _wrappers.aligned([(pruned.get(k, k), v) for k, v in saved.entries], live)
            return _markers.Mapping(saved.kind, rows, saved.factory)
        if isinstance(saved, _markers.Mapping) and path in ((), ("param_groups",)):
            rows = [(key, renamed(value, (*path, key))) for key, value in saved.entries]
            return _markers.Mapping(saved.kind, rows, saved.factory)
        if not in_groups or path not in (("param_groups",), ("param_groups", "params")):
            return saved
        if type(saved) is list:
            return [renamed(item, path) for item in saved]
        return in_groups.get(saved, saved)

    return renamed(tree, ())
