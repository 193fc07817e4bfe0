"""How torch's own classes (modules, optimizers, schedulers, scalers) take a saved state without a
cast and without a second copy.

This module never imports torch: a script that has a module or an optimizer has imported it.
"""

from __future__ import annotations

import collections
import contextlib
import logging
import sys
from collections.abc import Collection
from typing import Any

from tierkeep import _data_position, _markers, _sharded, _types
from tierkeep._rng import Rng
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")


def copy(live: Any, source: Any) -> None:
    """Copies `source` into `live`, a tensor or array of the same shape. Casts if the
    dtypes differ.
    """
    torch = _types.torch_if_imported()
    if torch is not None and isinstance(live, torch.Tensor):
        if not isinstance(source, torch.Tensor):
            source = torch.from_numpy(source)
        with torch.no_grad():
            live.detach().copy_(source.detach())
        return
    if torch is not None and isinstance(source, torch.Tensor):
        source = source.detach().cpu().numpy()
    live[...] = source


def like(live: Any, shape: tuple[int, ...] | None = None) -> Any:
    """New contiguous memory on the CPU, with the dtype of `live` and its shape (or `shape`)."""
    torch = _types.torch_if_imported()
    size = live.shape if shape is None else shape
    if torch is not None and isinstance(live, torch.Tensor):
        return torch.empty(size, dtype=live.dtype, device="cpu")
    return sys.modules["numpy"].empty(size, dtype=live.dtype)


def device_of(live: Any) -> Any:
    """The device of a torch tensor; None for the CPU, and for anything else."""
    torch = _types.torch_if_imported()
    if torch is None or not isinstance(live, torch.Tensor) or live.device.type == "cpu":
        return None
    return live.device


def is_expanded(live: Any) -> bool:
    """Whether elements of a torch tensor share memory, as after `expand`."""
    torch = _types.torch_if_imported()
    if torch is None or not isinstance(live, torch.Tensor) or live.layout != torch.strided:
        return False
    return 0 in live.stride() and any(
        size > 1 and not stride for size, stride in zip(live.shape, live.stride(), strict=True)
    )


def lacks_storage(live: Any) -> bool:
    """Whether the storage of a torch tensor is too small for it, as after
    `untyped_storage().resize_(0)`. torch may crash if it reads such a tensor.
    """
    if type(live) not in _types.plain_tensor_types():
        return False
    if live.layout != sys.modules["torch"].strided or live.is_nested or not live.numel():
        return False
    last = sum((size - 1) * stride for size, stride in zip(live.shape, live.stride(), strict=True))
    needed = (live.storage_offset() + last + 1) * live.element_size()
    return bool(live.untyped_storage().nbytes() < needed)


def one_of_each(tensor: Any, expanded: Any) -> Any:
    """`tensor` without the elements that `expanded` repeats. Both have the same shape."""
    for dim, stride in enumerate(expanded.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.detach().narrow(dim, 0, 1)
    return tensor


def _with_saved_dtypes() -> contextlib.AbstractContextManager[None]:
    """Makes torch's optimizers keep the saved dtype of moments, if this version of torch can."""
    optim = sys.modules.get("torch.optim")
    keeping = getattr(optim, "preserve_state_dtype_on_load", contextlib.nullcontext)
    context: contextlib.AbstractContextManager[None] = keeping()
    return context


def load(live: Any, tree: Any, where: str) -> Any:
    """Calls `live.load_state_dict(tree)`. Adds the path `where` to an exception."""
    try:
        with _with_saved_dtypes():
            live.load_state_dict(tree)
        if _data_position.is_loader(live):
            # `state_dict` makes the loader create its iterator now, which draws a random
            # number. In the script's `for` loop, this would change the random numbers that
            # `restore` puts back last.
            live.state_dict()
    except Exception as error:
        error.add_note(f"(while restoring {where})")
        raise
    return live


# -- modules ---------------------------------------------------------------------------------


def module_state(module: Any) -> dict[str, Any]:
    """The current state of a module. Has the module's own tensors if its class
    uses torch's `state_dict`.
    """
    own = getattr(module.state_dict, "__func__", None) is sys.modules["torch"].nn.Module.state_dict
    state: dict[str, Any] = module.state_dict(keep_vars=True) if own else module.state_dict()
    return state


def is_lazy(live: Any) -> bool:
    """Whether `live` is a lazy tensor of torch, which gets its shape at the first forward."""
    torch = _types.torch_if_imported()
    return torch is not None and isinstance(live, torch.nn.parameter.UninitializedTensorMixin)


def needs_load_state_dict(module: Any) -> bool:
    """Whether loading does more than fill the module's tensors: the module has hooks, extra state,
    or a loader of its own. Then `restore` calls `load_state_dict` with new tensors.
    """
    base = sys.modules["torch"].nn.Module
    if getattr(module.load_state_dict, "__func__", None) is not base.load_state_dict:
        return True
    if getattr(module.state_dict, "__func__", None) is not base.state_dict:
        return True
    for part in module.modules():
        hooks = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks", "_state_dict_hooks")
        if any(_does_something(hook) for name in hooks for hook in _hooks(part, name)):
            return True
        if type(part).get_extra_state is not base.get_extra_state:
            return True
        loader = getattr(part._load_from_state_dict, "__func__", None)
        # torch's own layers override this method only to read states of older versions.
        if loader is not base._load_from_state_dict and not str(
            getattr(loader, "__module__", "")
        ).startswith("torch.nn.modules."):
            return True
    return False


def _hooks(module: Any, name: str) -> list[Any]:
    hooks = getattr(module, name, None) or {}
    return list(hooks.values())


def _does_something(hook: Any) -> bool:
    """Whether a hook matters to a restore. The hooks of FSDP2 only reshard the parameters, which
    `state_dict()` has just done.
    """
    inner = getattr(hook, "hook", hook)
    inner = getattr(inner, "func", inner)
    inner = getattr(inner, "__wrapped__", inner)
    module = str(getattr(inner, "__module__", ""))
    return not module.startswith("torch.distributed.fsdp._fully_shard")


def load_module(
    module: Any, state: dict[str, Any], current: dict[str, Any], strict: bool, where: str
) -> Any:
    tree: Any = collections.OrderedDict(state)
    if hasattr(current, "_metadata"):
        # The layers' version numbers: torch's loaders use them to recognise older states.
        tree._metadata = current._metadata
    try:
        if strict:
            module.load_state_dict(tree)
        else:
            module.load_state_dict(tree, strict=False)
    except Exception as error:
        error.add_note(f"(while restoring {where})")
        raise
    return module


# -- optimizers ------------------------------------------------------------------------------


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
        *(hook for name in names for hook in _hooks(optimizer, name)),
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


def params_by_index(optimizer: Any) -> dict[int, Any]:
    """The parameters by their number in `state_dict()`."""
    params = [param for group in optimizer.param_groups for param in group["params"]]
    return dict(enumerate(params))


def is_plain(param: Any) -> bool:
    """Whether `param` is on the CPU and not sharded."""
    return param.device.type == "cpu" and _sharded.look(param) is None


def empty_like_param(param: Any, dtype: str, shape: tuple[int, ...]) -> Any:
    """New memory on the device of `param`; sharded like it, if it has the same shape."""
    torch = sys.modules["torch"]
    of = getattr(torch, _types.TORCH_DTYPES[dtype])
    if tuple(param.shape) == tuple(shape):
        return _sharded.empty_like(param, of)
    return torch.empty(shape, dtype=of, device=param.device)


def dtype_name(tensor: Any) -> str:
    """The name of the tensor's dtype in safetensors."""
    name = str(tensor.dtype).removeprefix("torch.")
    return next((known for known, of in _types.TORCH_DTYPES.items() if of == name), name)


def to_bytes(tensor: Any) -> bytes:
    """The bytes of a contiguous tensor or array on the CPU."""
    torch = _types.torch_if_imported()
    if torch is not None and isinstance(tensor, torch.Tensor):
        tensor = tensor.reshape(-1).view(torch.uint8).numpy()
    return bytes(tensor.tobytes())


def groups_differ(tree: Any, live: Any) -> str | None:
    """How the saved parameter groups differ from the live ones; None if they do not."""
    if not isinstance(tree, _markers.Mapping):
        return "saved as something other than an optimizer"
    saved = {key: value for key, value in tree.entries if isinstance(key, str)}
    groups = saved.get("param_groups")
    if not loads_by_reference(live):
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
    if numbers != list(range(len(names))) or not {key for key, _ in state.entries} <= {*numbers}:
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
    of_params = [(names[number], value) for number, value in state.entries]
    rows["state"] = _markers.Mapping(state.kind, of_params, state.factory)
    rows["param_groups"] = named_groups
    return _markers.Mapping(tree.kind, list(rows.items()), tree.factory)


def is_scaler(live: Any) -> bool:
    """Whether `live` is a `GradScaler` of torch."""
    module = sys.modules.get("torch.amp.grad_scaler")
    return module is not None and isinstance(live, module.GradScaler)


def keep_scaler(scaler: Any, where: str) -> Any:
    """Keeps the scaler's own scale, because the checkpoint has none: the scaler
    was off when it was saved.
    """
    logger.info(
        "%s: this GradScaler was off when it was saved and is on now: it starts with a scale of %s",
        where,
        scaler.get_scale(),
    )
    return scaler


def object_differs(saved: Any, live: Any, now: Any) -> str | None:
    """Why `saved` cannot be a state of `live`, whose current state is `now`;
    None if no reason is known.

    An object may have any tree as its state. Schedulers accept any dict, and
    then fail during training.
    """
    tree = saved.tree if isinstance(saved, _markers.Object) else saved
    if tree is saved and not isinstance(saved, _markers.Mapping):
        return f"saved as {_markers.kind(saved)}, an object with state_dict in the state"
    keys = {key for key, _ in tree.entries} if isinstance(tree, _markers.Mapping) else set()
    schedulers = sys.modules.get("torch.optim.lr_scheduler")
    is_scheduler = schedulers is not None and isinstance(live, schedulers.LRScheduler)
    if is_scheduler and "last_epoch" in now and "last_epoch" not in keys:
        return "saved as something other than a scheduler"
    if isinstance(live, Rng) and "python" not in keys:
        return "saved as something other than random numbers"
    return None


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
    rows = [row for group in saved_groups(tree) for row in getattr(_here(group), "entries", ())]
    return [[_here(name) for name in _here(names)] for key, names in rows if key == "params"]


def saved_groups(tree: _markers.Mapping) -> list[Any]:
    """The saved parameter groups of an optimizer."""
    groups = _here(dict(row for row in tree.entries if isinstance(row[0], str)).get("param_groups"))
    return groups if type(groups) is list else []


def groups_like(tree: _markers.Mapping, live: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """For each saved parameter group, the live group that has the first of its parameters that is
    still there; an empty dict if there is none.
    """
    of_name = {name: group for group in live for name in group["params"]}
    groups = _here(dict(row for row in tree.entries if isinstance(row[0], str))["param_groups"])
    names = [_here(dict(getattr(_here(group), "entries", ())).get("params")) for group in groups]
    return [next((of_name[n] for n in of or () if n in of_name), {}) for of in names]


def _here(saved: Any) -> Any:
    """The saved value itself, also if only other ranks saved it."""
    return saved.tree if isinstance(saved, _markers.Foreign) else saved


def cast_moments(optimizer: Any, casts: Collection[tuple[str, str]]) -> None:
    """Casts moments to the dtype of their parameter if `restore` has cast weights in the same way.
    `casts` has the (saved, live) names of these dtypes.
    """
    torch = sys.modules["torch"]
    for param, state in getattr(optimizer, "state", {}).items():
        if not isinstance(param, torch.Tensor) or not isinstance(state, dict):
            continue
        for name, value in state.items():
            is_moment = name != "step" and isinstance(value, torch.Tensor)
            if is_moment and (dtype_name(value), dtype_name(param)) in casts:
                state[name] = value.to(param.dtype)


def load_optimizer(optimizer: Any, tree: Any, where: str) -> Any:
    """Loads `tree`, then undoes the casts of the loader to the parameters' dtype."""
    if loads_by_reference(optimizer):
        tree = _with_options(tree, optimizer.param_groups)
    if not may_refuse(optimizer):
        tree = _with_ranges(tree)
    load(optimizer, tree, where)
    mended = _mend(optimizer, tree)
    if mended is not None:
        raise InvalidError(f"{where}/{mended}: load_state_dict of the optimizer changed the dtype")
    return optimizer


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


def _mend(optimizer: Any, tree: dict[str, Any]) -> str | None:
    """Undoes the loader's casts. Returns the path of a value where this
    failed; None if all is well.
    """
    torch = sys.modules["torch"]
    saved = tree.get("state")
    groups = tree.get("param_groups")
    state = getattr(optimizer, "state", None)
    if not isinstance(saved, dict) or not isinstance(groups, list) or not isinstance(state, dict):
        return None
    indices = [index for group in groups for index in group["params"]]
    params = [param for group in optimizer.param_groups for param in group["params"]]
    whole = loads_by_reference(optimizer)
    for index, param in zip(indices, params, strict=True):
        if index not in saved or param not in state:
            continue
        ours, theirs = saved[index], state[param]
        if not isinstance(ours, dict) or not isinstance(theirs, dict):
            continue
        for name, value in ours.items():
            if name in theirs:
                theirs[name] = _uncast(value, theirs[name], whole, torch)
                if _is_cast(value, theirs[name], torch):
                    return f"state/{index}/{name}"
    return None


def _uncast(ours: Any, theirs: Any, whole: bool, torch: Any) -> Any:
    """The value `theirs` that the optimizer has loaded, without the loader's cast: the saved
    value `ours` on the same device. `whole`: torch's own loader ran, which also changes
    strings and NamedTuples.
    """
    if isinstance(ours, torch.Tensor) and isinstance(theirs, torch.Tensor):
        if ours.dtype == theirs.dtype or ours.shape != theirs.shape:
            return theirs
        return ours.to(device=theirs.device)
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name, value in ours.items():
            if name in theirs:
                theirs[name] = _uncast(value, theirs[name], whole, torch)
        return theirs
    if not whole:
        return theirs
    if type(ours) in (list, tuple) and type(theirs) is type(ours) and len(ours) == len(theirs):
        return type(ours)(_uncast(a, b, whole, torch) for a, b in zip(ours, theirs, strict=True))
    return ours


def _is_cast(ours: Any, theirs: Any, torch: Any) -> bool:
    tensors = isinstance(ours, torch.Tensor) and isinstance(theirs, torch.Tensor)
    return tensors and ours.dtype != theirs.dtype and ours.shape == theirs.shape
