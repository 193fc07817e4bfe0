"""The masks of `torch.nn.utils.prune`.

Pruning renames a layer's parameter `weight` to `weight_orig`, and adds the buffer `weight_mask`.
Before each forward pass, a hook sets the attribute `weight` to their product.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Collection, Iterable
from typing import Any

from tierkeep._state import _tree
from tierkeep._state.torch import _wrappers

ORIGINAL, _MASK = "_orig", "_mask"


def hooks_of(layer: Any) -> dict[str, Any]:
    """The hook of each pruned parameter of `layer`, by the parameter's first name."""
    hooks, prune = vars(layer).get("_forward_pre_hooks"), sys.modules.get("torch.nn.utils.prune")
    if not hooks or prune is None:
        return {}
    pruning = (hook for hook in hooks.values() if isinstance(hook, prune.BasePruningMethod))
    return {vars(hook)["_tensor_name"]: hook for hook in pruning}


def add_saved(module: Any, saved: Collection[str], undo: contextlib.ExitStack) -> bool:
    """Gives a mask to each parameter of `module` that has one among the `saved` names. Returns
    whether there are such names.
    """
    masks = [name for name in saved if name.endswith(_MASK)]
    pruned = [name[: -len(_MASK)] for name in masks if name[: -len(_MASK)] + ORIGINAL in saved]
    if not pruned:
        return False
    from torch.nn.utils import prune

    params = {
        f"{path}.{name}".removeprefix("."): (layer, name)
        for path, layer in module.named_modules()
        for name, _ in layer.named_parameters(recurse=False)
    }
    live = _wrappers.plain(params)
    plain = {full: name for name, full in _wrappers.plain(saved).items()}
    for name in pruned:
        found = name if name in params else live.get(plain[name + _MASK].removesuffix(_MASK))
        if found is not None:
            layer, own_name = params[found]
            _note_tables(layer, undo)
            prune.identity(layer, own_name)  # type: ignore[no-untyped-call]
    return True


def remove(layer: Any, name: str, undo: contextlib.ExitStack) -> None:
    """Removes the mask of the parameter `name`, which keeps its values and its memory."""
    from torch.nn.utils import prune

    _note_tables(layer, undo)
    data = getattr(layer, name).data
    prune.remove(layer, first := name.removesuffix(ORIGINAL))  # type: ignore[no-untyped-call]
    getattr(layer, first).data = data


def _note_tables(layer: Any, undo: contextlib.ExitStack) -> None:
    members = vars(layer)
    tables = (members[key] for key in ("_parameters", "_buffers", "_forward_pre_hooks"))
    for table in (members, *tables):
        undo.callback(_tree.refill, table, dict(table))


def like(saved: list[str], live: Collection[Any]) -> list[str]:
    """`saved` after its `renames`."""
    names = renames(saved, live)
    return [names.get(name, name) for name in saved]


def renames(saved: Iterable[Any], live: Collection[Any]) -> dict[str, str]:
    """Maps saved names of parameters to the live ones, if only one side has the name from before
    the pruning. An optimizer's names are looked up once, which may be before or after it.
    """
    known = set(live)
    others = {
        name: name.removesuffix(ORIGINAL) if name.endswith(ORIGINAL) else name + ORIGINAL
        for name in saved
        if name not in known and type(name) is str
    }
    return {name: other for name, other in others.items() if other in known}
