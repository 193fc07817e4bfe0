"""Reads and loads the state of a `torch.nn.Module`."""

from __future__ import annotations

import collections
import sys
from typing import Any


def module_state(module: Any) -> dict[str, Any]:
    """The current state of a module. Has the module's own tensors if its class
    uses torch's `state_dict`.
    """
    own = getattr(module.state_dict, "__func__", None) is sys.modules["torch"].nn.Module.state_dict
    state: dict[str, Any] = module.state_dict(keep_vars=True) if own else module.state_dict()
    return state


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
        if any(_does_something(hook) for name in hooks for hook in hooks_of(part, name)):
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


def hooks_of(module: Any, name: str) -> list[Any]:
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
