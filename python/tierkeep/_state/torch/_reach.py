"""`Reach`: finds what the modules and optimizers of a state refer to, and `state_dict()` omits.

A save adds these parts to the dict of their optimizer, under `KEYS`. So they follow it through
`include`, `exclude` and `rename`. `_restore/_reached.py` puts them back.

# Invariants

- A part is added only if the state does not have it already. That is decided by the identity of
  objects and of memory, and never by names or shapes.
- A state without such parts is saved as it is, and is walked again only if its objects change.
- Nothing here keeps an object of the script alive.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from tierkeep._state import _sharded, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _data_position, _fsdp1, _masks, _optimizers, _tensors, _wrappers
from tierkeep._state.torch._expanded import StandIn
from tierkeep._state.torch._taken_apart import with_children
from tierkeep._state.torch._trained import Trained, model_of

#: The parameters that the optimizer trains and the state lacks, such as master weights.
PARAMS = "tierkeep_params"
#: The states of the optimizers in its attributes.
INNER = "tierkeep_inner"
#: The pruned weights as in the last forward pass, which the next pruning ranks.
PRUNED = "tierkeep_pruned"
KEYS = (PARAMS, INNER, PRUNED)

_DEPTH_MAX = 6
#: A larger container holds data, unless it begins with an optimizer.
_ITEMS_MAX = 256


def objects(state: Any) -> tuple[dict[Keys, Any], dict[Keys, Any]]:
    """The modules and the optimizers in `state`, by path."""
    torch = _types.torch_if_imported()
    modules, optimizers = {}, {}
    for keys, live in _tree.leaves(state, tensors=False) if torch else ():
        if isinstance(live, Trained | torch.nn.Module):
            modules[keys] = model_of(live)
        elif _tree.is_object(live) and groups_of(_optimizers.unnamed(live)):
            optimizers[keys] = live
    return modules, optimizers


def groups_of(optimizer: Any) -> list[dict[str, Any]]:
    """The parameter groups. Empty unless they have the form of torch's."""
    groups = getattr(optimizer, "param_groups", None)
    if type(groups) is not list:
        return []
    has_form = all(isinstance(one, dict) and type(one.get("params")) is list for one in groups)
    return groups if has_form else []


def inner_optimizers(optimizer: Any) -> dict[str, Any]:
    """The optimizers in the attributes of `optimizer`, and in theirs, by dotted name."""
    found: dict[str, Any] = {}
    seen = {id(optimizer)}

    def visit(live: Any, name: str, depth: int) -> None:
        below: Any = None
        if live is optimizer or _types.is_optimizer(live):
            # Such an optimizer has one inner optimizer on each rank, and gathers their states.
            if not hasattr(live, "consolidate_state_dict"):
                members = getattr(live, "__dict__", {}).items()
                below = {k: v for k, v in members if k not in ("state", "param_groups")}
        elif type(live) in (*_tree.DICTS, list, tuple) and live:
            is_small = len(live) <= _ITEMS_MAX
            below = live if is_small or _types.is_optimizer(next(_tree.items(live))[1]) else None
        for index, (key, value) in enumerate(_tree.items(below) if depth else ()):
            if type(value) not in _tree.SCALARS and id(value) not in seen:
                seen.add(id(value))
                path = f"{name}{key if type(key) in (str, int) else index}"
                if _types.is_optimizer(value):
                    found[path] = value
                visit(value, f"{path}.", depth - 1)

    if not type(optimizer).__module__.startswith("torch.optim."):
        visit(optimizer, "", _DEPTH_MAX)
    return found


def params_of(optimizer: Any) -> dict[Any, Any]:
    """The parameters of `optimizer` by number, and the others of its inner optimizers."""
    found: dict[int, tuple[Any, Any]] = {}
    inner = {f"{name}.": one for name, one in inner_optimizers(optimizer).items()}
    for prefix, one in {"": optimizer, **inner}.items():
        for index, param in enumerate(p for group in groups_of(one) for p in group["params"]):
            found.setdefault(id(param), (f"{prefix}{index}" if prefix else index, param))
    return dict(found.values())


class Param(NamedTuple):
    """Where a module has a parameter."""

    #: Its path in the state.
    keys: Keys
    layer: Any
    name: str

    @property
    def value(self) -> Any:
        """The parameter, also if it was pruned after the walk."""
        is_pruned = self.name in _masks.hooks_of(self.layer)
        return getattr(self.layer, self.name + _masks.ORIGINAL * is_pruned)


def named_params(modules: dict[Keys, Any]) -> dict[str, Param]:
    """The parameters by a path that neither wrappers nor pruning change."""
    found: dict[str, Param] = {}
    for keys, module in modules.items():
        own = {}
        for path, layer in module.named_modules():
            prefix, pruned = f"{path}." if path else "", _masks.hooks_of(layer)
            for name, param in layer._parameters.items():  # noqa: SLF001
                if param is not None:
                    first = name.removesuffix(_masks.ORIGINAL)
                    full = prefix + (first if first in pruned else name)
                    own[full] = Param((*keys, prefix + name), layer, name)
        where = place(keys)
        found.update((f"{where}/{name}", own[full]) for name, full in _wrappers.plain(own).items())
    return found


def pruned_params(modules: dict[Keys, Any]) -> dict[str, Param]:
    """Those of `named_params` that have a mask."""
    return {
        path: one
        for path, one in named_params(modules).items()
        if one.name.removesuffix(_masks.ORIGINAL) in _masks.hooks_of(one.layer)
    }


class Reach:
    """The walk of one Checkpointer. A save does not look into `allow_pickle` types."""

    def __init__(self, allow_pickle: Collection[str]) -> None:
        self._allow_pickle = allow_pickle
        self._size = -1
        self._modules: dict[Keys, weakref.ref[Any]] = {}
        self._layers: list[weakref.ref[Any]] = []
        self._outlines: dict[Keys, Any] = {}
        #: The optimizers with inner ones or with parameters outside the state.
        self._incomplete: set[Keys] = set()
        #: The ids of the optimizers and of their parameters that the state has.
        self._in_state: set[int] = set()

    def follow(self, state: Any) -> None:
        """Call it with each state, before the other methods."""
        if self._holds(state):
            return
        self._size = len(_tree.children(state) or ())
        modules, optimizers = objects(state)
        self._modules = {keys: weakref.ref(module) for keys, module in modules.items()}
        layers = [layer for module in modules.values() for layer in module.modules()]
        self._layers = list(map(weakref.ref, layers))
        plain = {keys: _optimizers.unnamed(live) for keys, live in optimizers.items()}
        # The flat parameters of FSDP1 are the model, also if the state has its gathered weights.
        params = {at: params_of(one) for at, one in plain.items() if not _fsdp1.is_flat(one)}
        of_layers = (p for layer in layers for _, p in layer._parameters.items())  # noqa: SLF001
        ids = {*map(id, of_layers), *map(id, plain.values())}
        for keys, live in optimizers.items():
            if live is not plain[keys]:  # It was given the model that has its parameters.
                ids.update(id(p) for group in groups_of(plain[keys]) for p in group["params"])
        outside = [p for own in params.values() for p in own.values() if id(p) not in ids]
        if outside:
            contents = _Contents(state, skipped=list(optimizers.values()))
            ids.update(id(param) for param in outside if contents.has(param))
        self._in_state = ids
        self._incomplete = {
            keys
            for keys, own in params.items()
            if inner_optimizers(plain[keys]) or not ids.issuperset(map(id, own.values()))
        }
        self._outlines = {keys: self._outline(keys, live) for keys, live in optimizers.items()}

    def _holds(self, state: Any) -> bool:
        return (
            len(_tree.children(state) or ()) == self._size
            and all(model_of(_tree.at(state, k)) is ref() for k, ref in self._modules.items())
            and all(self._outline(k, _tree.at(state, k)) == v for k, v in self._outlines.items())
        )

    def _outline(self, keys: Keys, live: Any) -> Any:
        """A value that changes if the optimizer is replaced, or gets other parts."""
        optimizer = _optimizers.unnamed(live)
        if keys in self._incomplete:
            return id(optimizer), list(map(id, params_of(optimizer).values()))
        params = (group["params"] for group in groups_of(optimizer))
        sizes = [(len(own), *map(id, own[:1])) for own in params]
        return id(optimizer), sizes, list(inner_optimizers(optimizer))

    def modules(self) -> dict[Keys, Any]:
        """The state's modules by path."""
        return {keys: one for keys, ref in self._modules.items() if (one := ref()) is not None}

    def layers(self) -> list[Any]:
        """Their layers."""
        return [layer for ref in self._layers if (layer := ref()) is not None]

    def optimizers(self, state: Any) -> dict[Keys, Any]:
        """The state's optimizers by path."""
        return {keys: _optimizers.unnamed(_tree.at(state, keys)) for keys in self._outlines}

    def added_to(self, state: Any) -> Any:
        """`state` for a save. The containers around an optimizer with more parts are copies."""
        may_prune = self._outlines and "torch.nn.utils.prune" in sys.modules
        has_masks = may_prune and any(map(_masks.hooks_of, self.layers()))
        pruned = pruned_params(self.modules()) if has_masks else {}
        for keys in self._outlines if pruned else self._incomplete:
            live = _tree.at(state, keys)
            if _types.name_of(type(live)) not in self._allow_pickle:
                in_state = self._in_state if keys in self._incomplete else None
                state = _with_value(state, keys, _Complete(live, in_state, pruned))
        return state


def _with_value(state: Any, keys: Keys, value: Any) -> Any:
    if not keys:
        return value
    below = _with_value(_tree.at(state, keys[:1]), keys[1:], value)
    return with_children(state, {keys[0]: below})


class _Complete(StandIn):
    """Stands for an optimizer in a save. `in_state` is None if the state has all that it trains."""

    def __init__(self, live: Any, in_state: set[int] | None, pruned: dict[str, Param]) -> None:
        self._live, self._in_state, self._pruned = live, in_state, pruned
        self._optimizer = _optimizers.unnamed(live)

    def state_dict(self) -> Any:
        inner, asked = inner_optimizers(self._optimizer), set(self._in_state or ())
        with contextlib.ExitStack() as hooks:
            for one in inner.values():
                if hasattr(one, "_optimizer_state_dict_pre_hooks"):
                    hooks.enter_context(
                        one.register_state_dict_pre_hook(lambda o: asked.add(id(o)))
                    )
            tree = self._live.state_dict()
            if type(tree) not in _tree.DICTS:
                return tree
            parts: dict[str, dict[Any, Any]] = {PARAMS: {}, INNER: {}, PRUNED: self._last_used()}
            contents = _Contents(tree)
            for name, one in inner.items():
                if id(one) not in asked and not self._has_state_of(one, contents):
                    parts[INNER][name] = one.state_dict()
        if self._in_state is not None:
            states = [
                getattr(one, "state", None) or () for one in (self._optimizer, *inner.values())
            ]
            for name, param in params_of(self._optimizer).items():
                is_needed = id(param) not in self._in_state and _is_trained(param, states)
                if is_needed and not contents.has(param):
                    parts[PARAMS][name] = param.detach()
        if added := {key: part for key, part in parts.items() if part}:
            tree = tree.copy()
            tree.update(added)
        return tree

    def _has_state_of(self, inner: Any, contents: _Contents) -> bool:
        """Whether the outer optimizer shares or saves the groups and the moments of `inner`."""
        if contents.has(inner):
            return True
        if not shares_groups(self._optimizer, inner):
            return False
        state = getattr(inner, "state", {})
        if state is getattr(self._optimizer, "state", None):
            return True
        values = [value for _, value in _tree.leaves(list(state.values()))]
        return bool(values) and all(map(contents.has, values))

    def _last_used(self) -> dict[str, Any]:
        trained = set(map(id, params_of(self._optimizer).values())) if self._pruned else ()
        weights = {
            path: getattr(one.layer, one.name.removesuffix(_masks.ORIGINAL))
            for path, one in self._pruned.items()
            if id(one.value) in trained
        }
        return {path: one.detach() for path, one in weights.items() if _tensors.is_dense(one)}


def shares_groups(outer: Any, inner: Any) -> bool:
    """Whether each parameter group of `inner` is also one of `outer`."""
    return set(map(id, groups_of(inner))) <= set(map(id, groups_of(outer)))


def _is_trained(param: Any, states: list[Any]) -> bool:
    """An optimizer may have been given a frozen model. Master weights need no `requires_grad`,
    because the script assigns their gradients.
    """
    if not _tree.is_tensor(param) or _tensors.is_lazy(param) or param.is_meta:
        return False
    if _tensors.lacks_storage(param):
        return False
    is_frozen = isinstance(param, sys.modules["torch"].nn.Parameter) and not param.requires_grad
    moments = (state.get(param) for state in states if isinstance(state, dict))
    return not is_frozen or param.grad is not None or any(moments)


class _Contents:
    """The objects and the memory that a save of `tree` stores, apart from the `skipped` objects."""

    def __init__(self, tree: Any, skipped: Collection[Any] = ()) -> None:
        self._tree = tree
        # The values stay alive, so that no id or address is used twice.
        self._values = {id(value): value for value in skipped}
        self._memory: set[Any] | None = None

    def has(self, value: Any) -> bool:
        if self._memory is None:
            self._memory = {_memory_of(one) for one in self._walk(self._tree)} - {None}
        return id(value) in self._values or _memory_of(value) in self._memory

    def _walk(self, tree: Any) -> Iterator[Any]:
        for _, live in _tree.leaves(tree):
            if id(live) in self._values:
                continue
            self._values[id(live)] = live
            yield live
            if _types.is_module(module := model_of(live)):
                yield from self._walk([*module.parameters(), *module.buffers()])
            elif _may_hold_weights(live):
                with contextlib.suppress(Exception):  # The save reports it.
                    yield from self._walk(live.state_dict())


def _may_hold_weights(live: Any) -> bool:
    is_ours = type(live).__module__.startswith("tierkeep.")
    return _tree.is_object(live) and not (is_ours or _data_position.is_loader(live))


def _memory_of(tensor: Any) -> Any:
    """Equal for a tensor and its views. None if it has no plain memory."""
    if not isinstance(tensor, sys.modules["torch"].Tensor):
        return None
    try:
        local = _sharded.local_of(tensor)
        if not local.numel():  # All ranks must decide alike, also one with an empty shard.
            return tuple(tensor.shape)
        address = local.untyped_storage().data_ptr()
    except (RuntimeError, ValueError):
        return None
    return (local.device, address) if address else None
