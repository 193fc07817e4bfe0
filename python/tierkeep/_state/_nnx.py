"""Modules, optimizers and variables of Flax NNX.

Unlike other nodes of a pytree, these are mutable and the script keeps references to them. So a
restore updates them in place. This module never imports flax.
"""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._state._types import is_a


def is_mutable(node: Any) -> bool:
    """Whether `node` is an NNX variable, or an NNX object such as a module."""
    return is_variable(node) or isinstance(node, _object_class())


def is_variable(node: Any) -> bool:
    """Whether `node` is an `nnx.Variable`. Its only child is its value."""
    return is_a(node, "flax.nnx", "Variable")


def children_of_variable(variable: Any) -> list[tuple[str, Any]]:
    """The child that JAX reports for an ordinary variable."""
    return [("value", variable.get_raw_value())]


def set_child(node: Any, key: Any, value: Any) -> None:
    """Replaces a child of a mutable node. As when JAX unflattens a node, no hook runs."""
    if not is_variable(node):
        object.__setattr__(node, str(key), value)
    else:
        _set_raw_value(node, value)


def _object_class() -> Any:
    """The base class of NNX modules, for `isinstance`. Older releases call it `Object`."""
    nnx = sys.modules.get("flax.nnx")
    return getattr(nnx, "Pytree", None) or getattr(nnx, "Object", ())


def _set_raw_value(variable: Any, value: Any) -> None:
    """Sets the value of an `nnx.Variable` without running its hooks."""
    if hasattr(type(variable), "set_raw_value"):
        variable.set_raw_value(value)
    else:
        variable.raw_value = value
