"""The differences between the supported releases of Flax. This module never imports flax."""

from __future__ import annotations

import sys
from typing import Any


def object_class() -> Any:
    """The base class of NNX modules, for `isinstance`. Older releases call it `Object`."""
    nnx = sys.modules.get("flax.nnx")
    return getattr(nnx, "Pytree", None) or getattr(nnx, "Object", ())


def set_raw_value(variable: Any, value: Any) -> None:
    """Sets the value of an `nnx.Variable` without running its hooks."""
    if hasattr(type(variable), "set_raw_value"):
        variable.set_raw_value(value)
    else:
        variable.raw_value = value
