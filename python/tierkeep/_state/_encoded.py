"""Values that the stored tree has no type for."""

from __future__ import annotations

from typing import Any


def encode(value: Any) -> Any:
    """The value to store in place of `value`; None if there is none."""
    return None
