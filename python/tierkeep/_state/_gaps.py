"""`Gap`: the placeholder for a value that this rank's shard does not have."""

from __future__ import annotations

from typing import Any, NamedTuple

from tierkeep._state import _markers


class Gap(NamedTuple):
    """Stands for an item of a list that only other ranks have saved."""


# Checkpoints store the type under this name.
Gap.__module__ = "tierkeep._merge"
_NAME = f"{Gap.__module__}:{Gap.__qualname__}"


def is_gap(saved: Any) -> bool:
    """Whether `saved` is the marker of a `Gap`."""
    return isinstance(saved, _markers.NamedTuple) and saved.type_name == _NAME
