"""Checks and loads the state of an optimizer, without a cast and without a second copy."""

from __future__ import annotations

import sys
import types
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from tierkeep._state import _markers, _tree, _types
from tierkeep._state._markers import here
from tierkeep._state._types import dtype_name
from tierkeep._state.torch._modules import hooks_of
from tierkeep._state.torch._stateful import load
from tierkeep.errors import InvalidError

# A larger container holds data, and is not searched for optimizers.
_HELD_MAX = 256


def loads_by_reference(optimizer: Any) -> bool:
    """Whether the optimizer uses torch's own `load_state_dict`, which keeps our tensors without a
    copy unless it casts them.
    """
    base = sys.modules["torch"].optim.Optimizer
    return getattr(optimizer.load_state_dict, "__func__", None) is base.load_state_dict


def may_refuse(optimizer: Any) -> bool:
    """Whether code outside torch runs when `optimizer` loads a state. Such code may refuse a state
    even if its parameter groups fit.
    """
    base = sys.modules["torch"].optim.Optimizer
    if not isinstance(optimizer, base) or not loads_by_reference(optimizer):
        return True
    names = ("_optimizer_load_state_dict_pre_hooks", "_optimizer_load_state_dict_post_hooks")
    code = [
        type(optimizer).__setstate__,
        *(hook for name in names for hook in hooks_of(optimizer, name)),
    ]
    own = ("torch.optim", "tierkeep.")
    return not all(str(getattr(part, "__module__", "")).startswith(own) for part in code)


def optimizer_state(optimizer: Any) -> Any:
    """The optimizer's current state, with its own tensors. MISSING if a class with its
    own loader cannot give it.
    """
    try:
        state = optimizer.state_dict()
    except Exception:  # As torch's ZeroRedundancyOptimizer before it is consolidated.
        if loads_by_reference(optimizer):
            raise
        return _types.MISSING
    return state if isinstance(state, dict) else _types.MISSING


def unnamed(live: Any) -> Any:
    """The optimizer inside a `NamedOptimizer`; any other value itself."""
    return getattr(live, "optimizer", live) if hasattr(live, "tierkeep_params") else live


def held_by(live: Any, depth: int = 4) -> Iterator[Any]:
    """The optimizers in the attributes of an object, and of the objects that it holds."""
    if _types.is_optimizer(live) and hasattr(live, "_optimizer_state_dict_post_hooks"):
        yield live
    elif depth:
        below = None if _tree.is_object(live) else _tree.children(live)
        if below is None and not isinstance(live, type | types.ModuleType):
            below = getattr(live, "__dict__", None)
        for _, value in _tree.items(below) if below and len(below) <= _HELD_MAX else ():
            yield from held_by(value, depth - 1)


def is_standard(state: Any) -> bool:
    """Whether `state` has the layout of torch's optimizers, with parameters numbered in order."""
    if not isinstance(state, dict) or not isinstance(state.get("state"), dict):
        return False
    if type(groups := state.get("param_groups")) is not list:
        return False
    numbers = [number for group in groups for number in group.get("params", ())]
    return all(type(number) is int and number == at for at, number in enumerate(numbers))


def has_names(tree: Any, names: Collection[str]) -> bool:
    """Whether a saved optimizer has some of these names in place of numbers."""
    return isinstance(tree, _markers.Mapping) and not in_groups(tree).isdisjoint(names)


def positional_keys(tree: _markers.Mapping, optimizer: Any) -> list[Any]:
    """The keys of a saved optimizer whose values may depend on the order of its parameters."""
    # LBFGS keeps one flat history for all parameters.
    by_name = ["param_groups"] + ["state"] * (type(optimizer).__name__ != "LBFGS")
    return [
        key
        for key, value in tree.entries
        if key not in by_name and (isinstance(value, _markers.Tensor) or _markers.children(value))
    ]


def params_by_index(optimizer: Any) -> dict[int, Any]:
    """The parameters by their number in `state_dict()`."""
    params = [param for group in optimizer.param_groups for param in group["params"]]
    return dict(enumerate(params))


def groups_differ(tree: Any, live: Any) -> str | None:
    """How the saved parameter groups differ from the live ones; None if they do not."""
    if not isinstance(tree, _markers.Mapping):
        return "saved as something other than an optimizer"
    saved = {key: value for key, value in tree.entries if isinstance(key, str)}
    groups = saved.get("param_groups")
    if not loads_by_reference(live) or hooks_of(live, "_optimizer_load_state_dict_pre_hooks"):
        return None
    if type(groups) is not list or "state" not in saved:
        return "saved as something other than an optimizer"
    sizes = []
    for group in groups:
        entries = dict(group.entries) if isinstance(group, _markers.Mapping) else {}
        params = entries.get("params")
        sizes.append(len(params) if type(params) is list else -1)
    now = [len(group["params"]) for group in live.param_groups]
    if sizes == now:
        return None
    return f"saved with groups of {sizes} parameters, in the state {now}"


#: Moments of torch's own optimizers that have the shape of their parameter.
MOMENTS = frozenset(
    {
        "acc_delta",
        "ax",
        "exp_avg",
        "exp_avg_sq",
        "exp_inf",
        "grad_avg",
        "max_exp_avg_sq",
        "momentum_buffer",
        "prev",
        "square_avg",
        "step_size",
        "sum",
    }
)


#: Without this moment, the next step of the optimizer fails, or the optimizer loses its history.
_NEEDED = {
    "SGD": "momentum_buffer",
    "ASGD": "ax",
    "Adadelta": "acc_delta",
    "Adagrad": "sum",
    "Adam": "exp_avg",
    "AdamW": "exp_avg",
    "Adamax": "exp_inf",
    "NAdam": "mu_product",
    "RAdam": "exp_avg",
    "RMSprop": "square_avg",
    "Rprop": "prev",
}


def other_moments(optimizer: Any, moments: Collection[Any]) -> str | None:
    """How `moments` show that another kind of optimizer has them; None if they do not."""
    needed = _NEEDED.get(type(optimizer).__name__) if has_known_moments(optimizer) else None
    if needed is None or not moments or needed in moments:
        return None
    return f"has {', '.join(sorted(moments))}, and {type(optimizer).__name__} keeps {needed}"


def has_known_moments(optimizer: Any) -> bool:
    """Whether `optimizer` is one of torch's own. Others may have moments of another shape."""
    return type(optimizer).__module__.startswith("torch.optim.")


def by_name(tree: Any, names: list[str]) -> _markers.Mapping | None:
    """The saved state of an optimizer, with names in place of the parameters' numbers. None if the
    numbers do not match `names`.
    """
    rows = dict(tree.entries) if isinstance(tree, _markers.Mapping) else {}
    state, groups = rows.get("state"), rows.get("param_groups")
    if not isinstance(state, _markers.Mapping) or type(groups) is not list:
        return None
    numbers = [number for group in groups for number in dict(group.entries).get("params", ())]
    indices = {key for key, _ in state.entries if not isinstance(key, str)}
    if numbers != list(range(len(names))) or not indices <= {*numbers}:
        return None
    named_groups = [
        _markers.Mapping(
            group.kind,
            [
                (key, [names[n] for n in value] if key == "params" else value)
                for key, value in group.entries
            ],
            group.factory,
        )
        for group in groups
    ]
    of_params = [
        (key if isinstance(key, str) else names[key], value) for key, value in state.entries
    ]
    rows["state"] = _markers.Mapping(state.kind, of_params, state.factory)
    rows["param_groups"] = named_groups
    return _markers.Mapping(tree.kind, list(rows.items()), tree.factory)


def names_differ(tree: Any, params: Collection[Any]) -> str | None:
    """Why `tree` cannot be the state of an optimizer that names its parameters
    `params`; None if it can.
    """
    keys = {key for key, _ in tree.entries} if isinstance(tree, _markers.Mapping) else set()
    if not {"state", "param_groups"} <= keys:
        return "saved as something other than an optimizer"
    if params and any(isinstance(name, int) for name in in_groups(tree) - set(params)):
        return (
            "saved by the order of its parameters, in the state by their names "
            "(restore the plain optimizer once, then save it by names)"
        )
    return None


def in_groups(tree: _markers.Mapping) -> set[Any]:
    """The names of all parameters in the saved parameter groups."""
    return {name for names in names_by_group(tree) for name in names}


def names_by_group(tree: _markers.Mapping) -> list[list[Any]]:
    """The names of the parameters in each saved parameter group."""
    rows = [row for group in saved_groups(tree) for row in getattr(here(group), "entries", ())]
    return [[here(name) for name in here(names)] for key, names in rows if key == "params"]


def saved_groups(tree: _markers.Mapping) -> list[Any]:
    """The saved parameter groups of an optimizer."""
    groups = here(dict(row for row in tree.entries if isinstance(row[0], str)).get("param_groups"))
    return groups if type(groups) is list else []


def groups_like(tree: _markers.Mapping, live: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """For each saved parameter group, the live group that has the first of its parameters that is
    still there; an empty dict if there is none.
    """
    of_name = {name: group for group in live for name in group["params"]}
    groups = here(dict(row for row in tree.entries if isinstance(row[0], str))["param_groups"])
    names = [here(dict(getattr(here(group), "entries", ())).get("params")) for group in groups]
    return [next((of_name[n] for n in of or () if n in of_name), {}) for of in names]


def cast_moments(optimizer: Any, casts: Collection[tuple[str, str]]) -> None:
    """Casts moments to the dtype of their parameter if `restore` has cast weights in the same way.
    `casts` has the (saved, live) names of these dtypes.
    """
    for param, state in getattr(optimizer, "state", {}).items():
        if not _types.is_torch_tensor(param) or not isinstance(state, dict):
            continue
        for name, value in state.items():
            is_moment = name != "step" and _types.is_torch_tensor(value)
            if is_moment and (dtype_name(value), dtype_name(param)) in casts:
                state[name] = value.to(param.dtype)


def return_to_cpu(optimizer: Any, param: Any, name: Any, old: Any, is_shared: bool) -> None:
    """Undoes the loader's move of a moment to the device of its parameter. `old` is the moment from
    before the load, or None. If that was on a GPU, the script wants it there now.
    """
    moments = getattr(optimizer, "state", {}).get(param, {})
    new, has_old = moments.get(name), _types.is_torch_tensor(old)
    if not _types.is_torch_tensor(new) or new.is_cpu or (has_old and not old.is_cpu):
        return
    fits = has_old and (old.dtype, old.shape) == (new.dtype, new.shape) and old.is_contiguous()
    moments[name] = old.copy_(new.detach()) if fits and not is_shared else new.cpu()


def load_optimizer(optimizer: Any, tree: Any, where: str) -> None:
    """Loads `tree`, then undoes the casts of the loader to the parameters' dtype."""
    if loads_by_reference(optimizer) and is_standard(tree):
        tree = _with_options(tree, optimizer.param_groups)
    if not may_refuse(optimizer):
        tree = _with_ranges(tree)
    load(optimizer, tree, where)
    repaired = _repair(optimizer, tree)
    if repaired is not None:
        raise InvalidError(
            f"{where}/{repaired}: load_state_dict of the optimizer changed the dtype"
        )
    has_own_saver = (
        type(optimizer).state_dict is not sys.modules["torch"].optim.Optimizer.state_dict
    )
    if has_own_saver or hooks_of(optimizer, "_optimizer_state_dict_post_hooks"):
        _widen_compressed(optimizer)


def _widen_compressed(optimizer: Any) -> None:
    """Casts to their parameter's dtype the moments that only `state_dict()` makes smaller, as
    torch's loader does. One moment of each name is tried to find that out.
    """
    is_compressed: dict[Any, bool] = {}
    for index, param in params_by_index(optimizer).items():
        moments = getattr(optimizer, "state", {}).get(param)
        for name, value in list(moments.items()) if isinstance(moments, dict) else ():
            is_float = name != "step" and hasattr(value, "detach") and value.is_floating_point()
            if (
                not is_float
                or value.itemsize >= param.itemsize
                or not is_compressed.get(name, True)
            ):
                continue
            optimizer.state[param][name] = value.to(param.dtype)
            if name not in is_compressed:
                saved = _tree.at(optimizer_state(optimizer), ("state", index, name))
                is_compressed[name] = getattr(saved, "dtype", None) == value.dtype
            if not is_compressed[name]:
                optimizer.state[param][name] = value


def _with_options(tree: Any, live: list[dict[str, Any]]) -> Any:
    """Adds the options that the saved groups lack, with the script's values. A newer torch may have
    added them, or a new scheduler.
    """
    groups = tree["param_groups"]
    if len(groups) != len(live):
        return tree  # `load_state_dict` raises the error.
    merged = [{**ours, **saved} for ours, saved in zip(live, groups, strict=True)]
    return {**tree, "param_groups": merged}


def _with_ranges(tree: Any) -> Any:
    """Replaces lists of parameter numbers with ranges. torch searches a group's numbers for each
    parameter: in a list, this takes quadratic time.
    """
    groups = []
    for group in tree["param_groups"]:
        params = group["params"]
        first = params[0] if params and isinstance(params[0], int) else 0
        numbers = range(first, first + len(params))
        groups.append({**group, "params": numbers if list(numbers) == list(params) else params})
    return {**tree, "param_groups": groups}


def _repair(optimizer: Any, tree: dict[str, Any]) -> str | None:
    """Undoes the loader's casts. Returns the path of a value where this
    failed; None if all is well.
    """
    state = getattr(optimizer, "state", None)
    if not isinstance(tree, dict) or not is_standard(tree) or not isinstance(state, dict):
        return None
    saved, groups = tree["state"], tree["param_groups"]
    indices = [index for group in groups for index in group["params"]]
    params = [param for group in optimizer.param_groups for param in group["params"]]
    by_reference = loads_by_reference(optimizer)
    for index, param in zip(indices, params, strict=False):
        if index not in saved or param not in state:
            continue
        ours, theirs = saved[index], state[param]
        if not isinstance(ours, dict) or not isinstance(theirs, dict):
            continue
        for name, value in ours.items():
            if name in theirs:
                theirs[name] = _uncast(value, theirs[name], by_reference)
                if _is_cast(value, theirs[name]):
                    return f"state/{index}/{name}"
    return None


def _uncast(ours: Any, theirs: Any, by_reference: bool) -> Any:
    """The value `theirs` that the optimizer has loaded, without the loader's cast: the saved
    value `ours` on the same device. `by_reference`: torch's own loader ran, which also changes
    strings and NamedTuples.
    """
    if _types.is_torch_tensor(ours) and _types.is_torch_tensor(theirs):
        return ours.to(device=theirs.device) if _is_cast(ours, theirs) else theirs
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name, value in ours.items():
            if name in theirs:
                theirs[name] = _uncast(value, theirs[name], by_reference)
        return theirs
    if not by_reference:
        return theirs
    if type(ours) in (list, tuple) and type(theirs) is type(ours) and len(ours) == len(theirs):
        return type(ours)(_uncast(a, b, by_reference) for a, b in zip(ours, theirs, strict=True))
    # The loader rebuilds each iterable from a generator. Other changes are the optimizer's own.
    is_garbled = isinstance(theirs, str) and theirs.startswith("<generator object")
    is_rebuilt = type(ours) is type(theirs) and type(ours) not in (list, tuple, str)
    return ours if is_garbled or (is_rebuilt and isinstance(ours, Iterable)) else theirs


def _is_cast(ours: Any, theirs: Any) -> bool:
    tensors = _types.is_torch_tensor(ours) and _types.is_torch_tensor(theirs)
    return tensors and ours.dtype != theirs.dtype and ours.shape == theirs.shape
