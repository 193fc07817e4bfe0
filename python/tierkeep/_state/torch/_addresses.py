"""Keeps the tensors of optimizers and schedulers while these load a state.

Their loaders replace tensors, but a CUDA graph, a compiled step or a variable of the script still
refers to the old ones. So after a load, each old tensor gets the new value and is put back.

# Invariants

- Every value stays as the loader has left it. An old tensor stays replaced if it cannot hold the
  new value, or if writing to it would change another value.
- Tensors that the loader has left separate are not joined, except to undo a restore. Those that it
  has left joined are separated only in parameter groups, whose layout the script decides.
"""

from __future__ import annotations

import functools
import types
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from tierkeep._state import _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _optimizers, _rates, _reach, _tensors

_GROUPS = "param_groups"
#: In a path, these precede the attributes of an optimizer and of a scheduler.
_OPTIMIZER, _SCHEDULER = object(), object()
_DEPTH_MAX = 12
#: Objects inside each other. A proxy may create a new one for each attribute that is asked for.
_OBJECTS_MAX = 8
#: This reaches through two objects without a state. More of them could lead to the entire program.
_PLAIN_DEPTH_MAX = 5
#: Outside optimizers and schedulers, a larger container holds data.
_ITEMS_MAX = 256


class Options:
    """Notes the tensors in a state's parameter groups, to see which of them training replaces.

    The script may compute each rate from such a tensor, as in `group["lr"] = base * factor`, so a
    restore must not write to it.
    """

    def __init__(self, state: Any = None) -> None:
        self._first = {
            path: (weakref.ref(one), {name: weakref.ref(t) for name, t in _options_of(one)})
            for path, one in _optimizers_in(state)
        }

    def replaced(self) -> dict[str, list[str]]:
        """Maps the path of each optimizer to the paths of these tensors in its groups."""
        found = {}
        for path, (ref, first) in self._first.items():
            if (optimizer := ref()) is not None:
                now = dict(_options_of(optimizer)) if first else {}
                found[path] = [
                    name for name, old in first.items() if now.get(name, ()) is not old()
                ]
        return found


def _optimizers_in(state: Any) -> list[tuple[str, Any]]:
    found = _reach.objects(state)[1].items()
    plain = ((place(keys), _optimizers.unnamed(live)) for keys, live in found)
    return [(path, one) for path, one in plain if hasattr(one, "__weakref__")]


def _options_of(optimizer: Any) -> Iterator[tuple[str, Any]]:
    for index, group in enumerate(_reach.groups_of(optimizer)):
        options = {name: value for name, value in group.items() if name != "params"}
        for keys, value in _tree.leaves(options, (index,)):
            if _types.is_torch_tensor(value):
                yield place(keys), value


class Surroundings:
    """What a restore knows beyond the object that loads. `replaced` is `Options.replaced`."""

    def __init__(self, state: Any = None, replaced: Mapping[str, list[str]] | None = None) -> None:
        self._state = state
        #: By id: whether training has replaced this tensor of a parameter group, if that is known.
        self.is_replaced: dict[int, bool] = {}
        self._alive = []
        for path, optimizer in _optimizers_in(state) if replaced else ():
            names = (replaced or {}).get(path)
            for name, tensor in () if names is None else _options_of(optimizer):
                known = self.is_replaced.get(id(tensor), True)
                self.is_replaced[id(tensor)] = known and name in (names or ())
                self._alive.append(tensor)

    @functools.cached_property
    def tensors(self) -> list[Any]:
        """The tensors in the state's containers and modules."""
        found = [live for _, live in _tree.leaves(self._state) if _types.is_torch_tensor(live)]
        for module in _reach.objects(self._state)[0].values():
            found += [*module.parameters(), *module.buffers()]
        return found


class Addresses:
    """The tensors that the optimizers and schedulers in `live` have before it loads."""

    def __init__(self, live: Any, around: Surroundings | None = None) -> None:
        self._around = around or Surroundings()
        inside = live.tierkeep_tuned(()) if hasattr(type(live), "tierkeep_tuned") else {}
        self._roots = [live, *inside.values()] if _types.torch_if_imported() else []
        self._old = {
            path: value
            for path, value in self._values().items()
            if _types.is_torch_tensor(value) and _is_inside(path) and not _is_param(path)
        }

    def put_back(self, add_undo: Callable[[Callable[[], Any]], Any] | None = None) -> None:
        """Call it after the load. `add_undo` gets functions that undo the writes."""
        self._put_back(add_undo, is_undo=False)

    def after_undo(self) -> None:
        """Call it after the object has loaded its old state again."""
        self._put_back(None, is_undo=True)

    def _put_back(self, add_undo: Any, *, is_undo: bool) -> None:
        now = self._values() if self._old else {}
        pairs = {
            path: (old, now[path])
            for path, old in self._old.items()
            if now.get(path, old) is not old and self._may_take(old, now[path], is_undo)
        }
        if not pairs:
            return
        # An inner optimizer may still have the old groups, until `_restore/_reached.py` links them.
        stale = {id(old) for path, (old, _) in pairs.items() if _GROUPS in path}
        held = [
            value
            for path, value in now.items()
            if _types.is_torch_tensor(value) and not (_GROUPS in path and id(value) in stale)
            if path not in pairs
        ]
        in_use = {*map(id, self._around.tensors), *map(id, held)}
        olds, news = zip(*pairs.values(), strict=True)
        overlapping = _tensors.overlapping([*self._around.tensors, *held, *olds, *news])
        was_live = {*map(id, self._around.tensors), *map(id, self._old.values())}
        sources: dict[int, Any] = {}
        by_path: dict[Keys, Any] = {}
        by_id: dict[int, Any] = {}
        for path, (old, new) in pairs.items():
            is_tied = not is_undo and _GROUPS not in path and id(new) in by_id
            if id(old) in sources:
                if not (
                    is_undo or sources[id(old)] is new or _is_same_number(sources[id(old)], new)
                ):
                    continue
            elif is_tied or id(new) in was_live or id(new) in overlapping:
                continue
            elif id(old) in in_use or id(old) in overlapping:
                if not _has_value(old, new):
                    continue
            else:
                if add_undo is not None:
                    add_undo(functools.partial(_write, old, old.detach().clone()))
                _write(old, new)
            sources.setdefault(id(old), new)
            by_path[path] = old
            if _types.is_torch_tensor(new):
                by_id.setdefault(id(new), old)
        _walk(self._roots, lambda path, value: by_path.get(path, by_id.get(id(value), value)))

    def _may_take(self, old: Any, new: Any, is_undo: bool) -> bool:
        is_replaced = self._around.is_replaced.get(id(old))
        memory = _tensors.local(old)
        if (is_replaced and not is_undo) or not _tensors.has_bytes(memory):
            return False
        if _tensors.is_expanded(memory) or memory.is_inference():
            return False
        if type(new) is float:  # An earlier version of the script had a number here.
            return is_replaced is False and old.numel() == 1 and old.is_floating_point()
        if type(new) is not type(old) or not _tensors.has_bytes(_tensors.local(new)):
            return False
        return _form(old) == _form(new) and (is_undo or old.requires_grad == new.requires_grad)

    def _values(self) -> dict[Keys, Any]:
        found: dict[Keys, Any] = {}
        _walk(self._roots, found.setdefault)
        return found


def _walk(roots: list[Any], change: Callable[[Keys, Any], Any]) -> None:
    """Replaces each tensor and float in these objects with the result of `change`."""
    seen: set[int] = set()
    for root in roots:
        _visit(root, (), change, seen, _OBJECTS_MAX)


def _visit(
    live: Any, path: Keys, change: Callable[[Keys, Any], Any], seen: set[int], objects: int
) -> Any:
    if type(live) is float or _types.is_torch_tensor(live):
        return change(path, live)
    if type(live) in _tree.SCALARS or len(path) > _DEPTH_MAX:
        return live
    if isinstance(live, dict | list) or type(live) is tuple:
        if len(live) > _ITEMS_MAX and not _is_inside(path):
            return live
        new: Any = list(live) if type(live) is tuple else live
        is_changed = False
        for key, value in list(_tree.items(live)):
            # `==` of a tensor is no comparison of keys.
            name = key if type(key) in (str, int) else id(key)
            # `defaults` has the same rate as the groups, and no loader changes it.
            is_skipped = name == "defaults" and path[-1:] == (_OPTIMIZER,)
            if (
                not is_skipped
                and (result := _visit(value, (*path, name), change, seen, objects)) is not value
            ):
                new[key], is_changed = result, True
        return tuple(new) if is_changed and type(live) is tuple else live
    if (
        not objects
        or id(live) in seen
        or _types.is_module(live)
        or isinstance(live, types.ModuleType)
    ):
        return live
    if _tree.is_object(live):
        seen.add(id(live))
        is_scheduler = _rates.is_scheduler(live)
        kind = _OPTIMIZER if _types.is_optimizer(live) else _SCHEDULER if is_scheduler else None
        _visit(getattr(live, "__dict__", None), (id(live), kind), change, seen, objects - 1)
    elif len(path) <= _PLAIN_DEPTH_MAX and not _is_inside(path):
        _visit(getattr(live, "__dict__", None), (*path, None), change, seen, objects - 1)
    return live


def _is_inside(path: Keys) -> bool:
    """Whether the path is in an optimizer or a scheduler."""
    return len(path) > 1 and path[1] in (_OPTIMIZER, _SCHEDULER)


def _is_param(path: Keys) -> bool:
    return bool(path[-2] == "params")


def _form(tensor: Any) -> Any:
    memory = _tensors.local(tensor)
    sharding = getattr(tensor, "placements", None), getattr(tensor, "device_mesh", None)
    return tensor.shape, sharding, memory.shape, memory.stride(), memory.dtype, memory.device


def _write(old: Any, new: Any) -> None:
    _rates.assigned(_tensors.local(old), _tensors.local(new))


def _is_same_number(one: Any, other: Any) -> bool:
    return type(one) is type(other) is float and one == other


def _has_value(old: Any, new: Any) -> bool:
    return type(new) is not float and bool(_tensors.local(old).equal(_tensors.local(new)))
