"""`Trainable`: records how training has changed which parameters train.

Training may freeze or unfreeze parameters, remove pruning masks, add groups to an optimizer, and
switch the mode of layers (`_modes.py`). The code that did so does not run again after a resume, so
`_restore/_trainable.py` repeats its effect.

# Invariants

- Only differences from the script's setup are recorded. So everything else is as the restarted
  script sets it, even if a person has edited that script.
- A new run's setup lasts until its training begins, because it may follow the call of `restore`.
- A script that freezes everything has finished training, and that is not recorded.
"""

from __future__ import annotations

from typing import Any

from tierkeep._base import _changes
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _reach
from tierkeep._state.torch._modes import MODE, Modes
from tierkeep._state.torch._reach import Param, Reach

#: Lightning freezes the statistics of a normalization layer together with its parameters.
STATISTICS = "track_running_stats"
#: The switches that are attributes of a layer. Only release 0.4 has recorded modes among them.
FLAGS = (STATISTICS, MODE)

#: The member `trainable` of a checkpoint's record (core/FORMAT.md).
Changes = dict[str, dict[str, Any]]


def switches(modules: dict[Keys, Any]) -> dict[str, Param]:
    """Each parameter and each layer's `STATISTICS`, by path."""
    found = _reach.named_params(modules)
    for path, one in list(found.items()):
        if STATISTICS in vars(one.layer) and path.endswith(one.name):
            found[path.removesuffix(one.name) + STATISTICS] = one._replace(name=STATISTICS)
    return found


def is_on(switch: Param) -> bool:
    """Whether this result of `switches` trains."""
    return bool(switch.value if switch.name in FLAGS else switch.value.requires_grad)


class Trainable:
    """The record of one Checkpointer."""

    def __init__(self, reach: Reach, changes: _changes.Changes) -> None:
        self._reach = reach
        self.modes = Modes(reach, changes)
        #: The value of each switch, and the number of each optimizer's groups, after the setup.
        self._first: dict[str, bool] = {}
        self._groups: dict[str, int] = {}
        #: What the setup has switched after the call of `restore`.
        self._late: dict[str, bool] = {}
        #: The parameters that the setup had pruned before the call of `restore`.
        self._pruned: set[str] = set()
        self.in_setup = False
        self._outline: Any = None
        self._changes: Changes = {}
        #: Whether the framework unfreezes each group that it adds. Its checkpoints then resume
        #: even if they have no record.
        self.adds_groups = False

    def look(self, state: Any, *, is_new_run: bool = False) -> None:
        """Notes how the script has set up the objects that are new."""
        self._reach.follow(state)
        self.in_setup |= is_new_run and self._outline is None
        self._pruned |= _reach.pruned_params(self._reach.modules()).keys() - self._first.keys()
        self._first = self._now() | self._first
        for keys, optimizer in (optimizers := self._reach.optimizers(state)).items():
            self._groups.setdefault(place(keys), len(optimizer.param_groups))
        self.modes.look()
        self.modes.watch(optimizers.values())

    def end_setup(self) -> None:
        """Call it when training begins, or else after its first update or step."""
        if self.in_setup:
            self.in_setup, now = False, self._now()
            self._late = {path: on for path, on in now.items() if self._first.get(path, on) != on}
            self._first |= now

    def resume(
        self, late: dict[str, bool], switched: dict[str, bool], groups: dict[str, int]
    ) -> None:
        """Continues the record of a checkpoint. `groups` has the numbers from its setup."""
        self._late, self._outline, self.in_setup = late, None, False
        self._first |= late | {path: not on for path, on in switched.items()}
        self._groups |= groups
        self._changes = {"switched": switched}

    def changes(self, state: Any) -> Changes:
        """The record for a save."""
        self._reach.follow(state)
        layers, optimizers = self._reach.layers(), self._reach.optimizers(state)
        params = [p for one in layers for _, p in one._parameters.items()]  # noqa: SLF001
        trains = [param.requires_grad for param in params if param is not None]
        flags = [vars(layer).get(STATISTICS) for layer in layers]
        masks = _reach.pruned_params(self._reach.modules()).keys() if self._pruned else ()
        unpruned = dict.fromkeys(sorted(self._pruned.difference(masks)), True)
        sizes = {at: [len(g["params"]) for g in one.param_groups] for at, one in optimizers.items()}
        if (outline := (trains, flags, sizes, unpruned)) != self._outline:
            self._outline, now = outline, self._now()
            self._first = now | self._first
            switched = {path: on for path, on in now.items() if self._first[path] != on}
            changes: Changes = {
                "late": self._late,
                "switched": switched if any(trains) else self._changes.get("switched", {}),
                "unpruned": unpruned,
                "groups": self._added_groups(optimizers),
            }
            self._changes = {name: part for name, part in changes.items() if part}
        self.modes.watch(optimizers.values())
        return self._changes | ({"modes": modes} if (modes := self.modes.record()) else {})

    def _now(self) -> dict[str, bool]:
        return {path: is_on(one) for path, one in switches(self._reach.modules()).items()}

    def _added_groups(self, optimizers: dict[Keys, Any]) -> dict[str, list[list[str]]]:
        found = {}
        for keys, optimizer in optimizers.items():
            groups = optimizer.param_groups
            if added := groups[self._groups.setdefault(place(keys), len(groups)) :]:
                params = _reach.named_params(self._reach.modules())
                paths = {id(one.value): path for path, one in reversed(params.items())}
                if all(id(param) in paths for group in added for param in group["params"]):
                    found[place(keys)] = [[paths[id(p)] for p in one["params"]] for one in added]
        return found
