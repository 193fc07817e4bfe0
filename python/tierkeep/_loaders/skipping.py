"""Advances the iterator of a plain `DataLoader` that a framework has created already."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

#: The script's own samplers may find their position themselves, so they are not advanced.
_LIBRARIES = ("torch.", "lightning.", "lightning_fabric.", "pytorch_lightning.")


def skippable_length(loader: Any, samplers: Iterable[Any]) -> int | None:
    """The number of batches, if only these `samplers` of a plain loader decide its position."""
    data = sys.modules["torch"].utils.data
    is_plain = getattr(type(loader), "__iter__", None) is data.DataLoader.__iter__
    if not is_plain or hasattr(loader, "state_dict"):
        return None
    if isinstance(loader.dataset, data.IterableDataset):
        return None
    is_known = all(one is None or type(one).__module__.startswith(_LIBRARIES) for one in samplers)
    return len(loader) if is_known else None


def skip_batches(iterator: Any, batches: int) -> None:
    """Reads only the batches that the workers have already been asked for."""
    requested = min(batches, getattr(iterator, "_send_idx", 0))
    for _ in range(batches - requested):
        iterator._next_index()
    for _ in range(requested):
        next(iterator)
