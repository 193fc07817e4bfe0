"""Reads and loads the state of a `torch.nn.Module`."""

from __future__ import annotations

import collections
import functools
import itertools
import sys
from typing import Any, NamedTuple

from tierkeep._base._notes import add_note
from tierkeep._state import _sharded
from tierkeep._state._types import is_module
from tierkeep._state.torch import _wrappers

_HOOKS = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks", "_state_dict_hooks")
_METHODS = ("_load_from_state_dict", "_save_to_state_dict", "state_dict", "get_extra_state")


def module_state(module: Any) -> dict[str, Any]:
    """The current state of a module. Has the module's own tensors if its class
    uses torch's `state_dict`.
    """
    own = getattr(module.state_dict, "__func__", None) is sys.modules["torch"].nn.Module.state_dict
    state: dict[str, Any] = module.state_dict(keep_vars=True) if own else module.state_dict()
    return _with_partitions(module, state) if is_partitioned(module) else state


def is_partitioned(module: Any) -> bool:
    """Whether `deepspeed/_hosted.py` has marked the module's parameters as those of ZeRO 3."""
    may_be = "deepspeed" in sys.modules and is_module(module)
    return may_be and any(hasattr(param, "tierkeep_partition") for param in module.parameters())


def _with_partitions(module: Any, state: dict[str, Any]) -> dict[str, Any]:
    own = own_tensors(module)
    parts = {
        id(t): t.tierkeep_partition(t) for t in own.values() if hasattr(t, "tierkeep_partition")
    }
    state.update({name: parts.get(id(own.get(name, v)), v) for name, v in state.items()})
    return state


class CustomCode(NamedTuple):
    """The code of a module that runs when it saves or loads, beside that of `torch.nn.Module`."""

    #: Loading only copies into the module's parameters and buffers.
    is_plain: bool
    #: A layer builds its own entries of the state.
    saves: bool
    #: The prefixes of the names that pass through a loader which may change the module's structure.
    loaders: tuple[str, ...]

    def may_change(self, name: Any) -> bool:
        """Whether loading may add, remove or resize the tensor with this name."""
        return str(name).startswith(self.loaders)


def custom_code(module: Any) -> CustomCode:
    """Finds the hooks and overridden methods of a module and its layers."""
    roots = getattr(module, "tierkeep_parts", [module])
    loaders = [""] if any(_overrides(root, "load_state_dict") for root in roots) else []
    is_plain = not loaders and not any(_overrides(root, "state_dict") for root in roots)
    saves = False
    for path, part in module.named_modules(remove_duplicate=False):
        members = vars(part)
        if _is_plain_class(part.__class__) and not any(map(members.get, _HOOKS + _METHODS)):
            continue
        before, *others = ([_source(hook) for hook in hooks_of(part, name)] for name in _HOOKS)
        if _overrides(part, "_load_from_state_dict"):
            source = _source(getattr(part, _METHODS[0]))
            # torch's own layers override this method only to read states of older versions.
            before += [] if source.startswith("torch.nn.modules.") else [source]
        # The hooks of FSDP2 only reshard the parameters, which `state_dict()` has just done.
        sources = itertools.chain(before, *others)
        is_plain &= all(one.startswith("torch.distributed.fsdp._fully_shard") for one in sources)
        is_plain &= not _overrides(part, "get_extra_state")
        saves |= _overrides(part, "state_dict") or _overrides(part, "_save_to_state_dict")
        if not all(one.startswith(("torch.nn.", "torch.distributed.")) for one in before):
            prefix = f"{path}." if path else ""
            loaders += [prefix, *_wrappers.as_in_torch([prefix])]
    return CustomCode(is_plain, saves, tuple(loaders))


def _overrides(module: Any, name: str) -> bool:
    method = getattr(module, name)
    return getattr(method, "__func__", method) is not getattr(sys.modules["torch"].nn.Module, name)


@functools.lru_cache(maxsize=1024)
def _is_plain_class(cls: Any) -> bool:
    return not any(_overrides(cls, name) for name in _METHODS)


def own_tensors(module: Any) -> dict[str, Any]:
    """The parameters and buffers of a module, under all their names."""
    params = dict(module.named_parameters(remove_duplicate=False))
    return params | dict(module.named_buffers(remove_duplicate=False))


def saves_copies(module: Any, state: dict[str, Any]) -> bool:
    """Whether the module's `state` has a copy in place of a parameter or a buffer."""
    return any(
        state[name] is not tensor and _memory(state[name]) != _memory(tensor)
        for name, tensor in own_tensors(module).items()
        if name in state
    )


def _memory(tensor: Any) -> Any:
    if not hasattr(tensor, "data_ptr"):
        return None
    local = _sharded.local_of(tensor)
    return local.data_ptr(), local.dtype, local.shape, local.stride()


def hooks_of(module: Any, name: str) -> list[Any]:
    hooks = getattr(module, name, None) or {}
    return list(hooks.values())


def _source(hook: Any) -> str:
    """The Python module that defines a hook or a method."""
    inner = getattr(hook, "hook", hook)
    inner = getattr(inner, "func", inner)
    inner = getattr(inner, "__wrapped__", inner)
    return str(getattr(inner, "__module__", ""))


def load_module(
    module: Any, state: dict[str, Any], current: dict[str, Any], strict: bool, where: str
) -> None:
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
        add_note(error, f"(while restoring {where})")
        raise
