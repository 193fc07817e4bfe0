"""Prepares a new model for a checkpoint that was saved after `ModelPruning` had begun."""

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
