"""Modules, optimizers and variables of Flax NNX.

Unlike other nodes of a pytree, these are mutable and the script keeps references to them. So a
restore updates them in place. This module never imports flax.
"""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._versions.flax import object_class, set_raw_value


def is_mutable(node: Any) -> bool:
    """Whether `node` is an NNX variable, or an NNX object such as a module."""
    return is_variable(node) or isinstance(node, object_class())


def is_variable(node: Any) -> bool:
    """Whether `node` is an `nnx.Variable`. Its only child is its value."""
    return isinstance(node, getattr(sys.modules.get("flax.nnx"), "Variable", ()))


def set_child(node: Any, key: Any, value: Any) -> None:
    """Replaces a child of a mutable node. As when JAX unflattens a node, no hook runs."""
    if not is_variable(node):
        object.__setattr__(node, str(key), value)
    else:
        set_raw_value(node, value)
