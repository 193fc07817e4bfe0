"""What a resume needs after `ModelPruning` has begun."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from torch.nn.utils import prune

from tierkeep._restore._differences import NOT_LIVE


def callbacks(trainer: Any) -> list[Any]:
    """The callbacks that prune the model."""
    return [callback for callback in trainer.callbacks if hasattr(callback, "apply_pruning")]


def add_masks(model: Any, differences: Iterable[str]) -> bool:
    """Adds the masks that a restore has missed. Returns whether there were any."""
    found = re.findall(rf"^model/(.+)_mask: {NOT_LIVE}$", "\n".join(differences), re.MULTILINE)
    names = [name for name, _ in model.named_parameters() if name in found]
    for name in names:
        layer, _, own_name = name.rpartition(".")
        prune.identity(model.get_submodule(layer), own_name)  # type: ignore[no-untyped-call]
    return bool(names)


def last_used(model: Any) -> dict[str, Any]:
    """The pruned weights as in the last forward pass. The next pruning ranks these."""
    return {
        path: {
            name: one.detach()
            for name, one in vars(layer).items()
            if hasattr(layer, f"{name}_orig") and hasattr(layer, f"{name}_mask")
        }
        for path, layer in model.named_modules()
    }


def put_back(model: Any, used: dict[str, Any]) -> None:
    """`used` is from `last_used`."""
    for path, layer in model.named_modules():
        for name in used.get(path, {}).keys() & vars(layer).keys():
            setattr(layer, name, used[path][name].to(getattr(layer, name)))
