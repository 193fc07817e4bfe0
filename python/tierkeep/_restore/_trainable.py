"""`Repeats`: repeats for a resumed job how training had changed which parameters train.

`_state/torch/_trainable.py` records these changes.
"""

from __future__ import annotations

import contextlib
from typing import Any

from tierkeep._base._advice import some
from tierkeep._restore import _rename
from tierkeep._state import _markers, _tree
from tierkeep._state._paths import Exclude, Keys, place
from tierkeep._state.torch import _masks, _optimizers, _reach, _trainable
from tierkeep._state.torch._modes import MODE, layers_of
from tierkeep._state.torch._reach import Param
from tierkeep._state.torch._trainable import FLAGS, STATISTICS, Changes, Trainable


class Repeats:
    """The changes of one restore. `undo` puts back the groups and masks if that restore fails."""

    def __init__(
        self, trainable: Trainable, rename: _rename.Rename | None, undo: contextlib.ExitStack
    ) -> None:
        self._trainable, self._rename, self._undo = trainable, rename, undo
        self._switches: dict[str, Param] = {}
        self._late: dict[str, bool] = {}
        self._switched: dict[str, bool] = {}
        self._groups: dict[str, int] = {}
        self._switched_modes: dict[str, bool] = {}
        self._modes: list[tuple[Any, bool]] = []
        #: The parameters that `finish` has frozen.
        self.frozen: list[Any] = []

    def prepare(self, tree: Any, state: Any, changes: Changes, exclude: Exclude) -> None:
        """Adds parameter groups and removes masks, which must precede the restore's plan."""
        if not changes and not self._trainable.adds_groups:
            return
        modules, optimizers = _reach.objects(state)
        if unpruned := changes.get("unpruned"):
            paths = {*unpruned, *map(self._renamed, unpruned)}
            for path, one in _reach.pruned_params(modules).items():
                if path in paths and not exclude.covers(one.keys):
                    _masks.remove(one.layer, one.name, self._undo)
        layers = dict(layers_of(modules))
        self._switches.update(_trainable.switches(modules) | layers)
        self._prepare_modes(layers, changes.get("modes", {}), exclude)
        if self._trainable.adds_groups and changes.keys() <= {"modes"}:
            changes = self._of_lacking_groups(tree, optimizers)
        for name, kept in (("late", self._late), ("switched", self._switched)):
            for saved, on in changes.get(name, {}).items():
                path = self._live_path(saved)
                if path in self._switches and not exclude.covers(self._switches[path].keys):
                    kept[path] = on
        groups = {self._renamed(path): added for path, added in changes.get("groups", {}).items()}
        for keys, live in optimizers.items():
            optimizer, added = _optimizers.unnamed(live), groups.get(place(keys))
            if added and not exclude.covers(keys) and not _has_function_per_group(state, optimizer):
                for paths in added:
                    self._add_group(optimizer, [self._live_path(path) for path in paths])
                self._groups[place(keys)] = max(len(optimizer.param_groups) - len(added), 1)

    def _prepare_modes(self, layers: dict[str, Param], saved: Changes, exclude: Exclude) -> None:
        switched = {self._live_path(path): on for path, on in saved.get("switched", {}).items()}
        in_eval_mode = set(map(self._live_path, saved.get("eval", ())))
        for path, one in layers.items():
            mode = switched.get(path, path not in in_eval_mode)
            # Training has not switched the others, so a layer in another mode now is an edit.
            applies = path in switched or ("eval" in saved and mode == one.layer.training)
            if applies and not exclude.covers(one.keys):
                self._modes.append((one.layer, mode))
        self._switched_modes |= switched

    def finish(self, *, sets_switches: bool) -> str | None:
        """Call it after the restore has succeeded. Returns a line about what it has switched."""
        self._trainable.resume(self._late, self._switched, self._groups)
        if sets_switches:
            old = {at: on for at, on in self._switched.items() if self._switches[at].name == MODE}
            self._trainable.modes.resume(old | self._switched_modes, self._modes)
        paths: dict[bool, list[str]] = {True: [], False: []}
        for path, on in self._switched.items() if sets_switches else ():
            if _trainable.is_on(switch := self._switches[path]) == on:
                continue
            if switch.name in FLAGS:
                setattr(switch.layer, switch.name, on)
            elif not on or switch.value.is_floating_point() or switch.value.is_complex():
                switch.value.requires_grad = on
                paths[on].append(path)
        self.frozen = [self._switches[path].value for path in paths[False]]
        done = [f"{'un' * on}froze {some(paths[on])}" for on in paths if paths[on]]
        return f"the restore {' and '.join(done)}, as training had done" if done else None

    def _renamed(self, path: str) -> str:
        return _rename.new_path_if_known(path, self._rename)

    def _live_path(self, saved: str) -> str:
        return path if (path := self._renamed(saved)) in self._switches else saved

    def _add_group(self, optimizer: Any, paths: list[str]) -> None:
        """Does nothing if the script has added the group itself, or has removed its layers."""
        params = [self._switches[path].value for path in paths if path in self._switches]
        groups = optimizer.param_groups
        trained = {id(param) for group in groups for param in group["params"]}
        if paths and len(params) == len(paths) and trained.isdisjoint(map(id, params)):
            if "param_names" in groups[0]:
                names = (self._switches[path].keys[-1] for path in paths)
                params = list(zip(names, params, strict=True))
            self._undo.callback(_keep_groups, optimizer, len(groups))
            optimizer.add_param_group({"params": params})

    def _of_lacking_groups(self, tree: Any, optimizers: dict[Keys, Any]) -> Changes:
        """The changes that the saved optimizers show by their additional groups."""
        groups = {}
        for keys, live in optimizers.items():
            if isinstance(
                saved := getattr(_markers.below(tree, keys), "tree", None), _markers.Mapping
            ):
                first = len(_optimizers.unnamed(live).param_groups)
                added = _optimizers.names_by_group(saved)[first:]
                groups[place(keys)] = [[f"model/{name}" for name in names] for names in added]
        paths = [path for added in groups.values() for names in added for path in names]
        paths += [f"{path.rpartition('.')[0]}.{STATISTICS}" for path in paths]
        return {"groups": groups, "switched": dict.fromkeys(paths, True)}


def _keep_groups(optimizer: Any, count: int) -> None:
    del optimizer.param_groups[count:]


def _has_function_per_group(state: Any, optimizer: Any) -> bool:
    """Only the script can give a `LambdaLR` the function for a new group."""
    return any(
        getattr(live, "optimizer", None) is optimizer and hasattr(live, "lr_lambdas")
        for _, live in _tree.leaves(state, tensors=False)
    )
