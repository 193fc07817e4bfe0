"""The mutable arrays of JAX (`jax.new_ref`). This module never imports jax.

A ref is stored as the plain array that it holds. JAX writes to a ref by donating that array, so
a save that copies in the background is as safe as for any other array (see `_jax`).
"""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._state import _jax_compat


def is_ref(value: Any) -> bool:
    """Whether `value` is a mutable array of JAX."""
    return type(value) is getattr(sys.modules.get("jax"), "Ref", None)


def current(value: Any) -> Any:
    """The array that a ref holds, until the next write to the ref. Any other value itself."""
    if not is_ref(value):
        return value
    jax = sys.modules["jax"]
    is_plain = not jax.dtypes.issubdtype(value.dtype, jax.dtypes.extended)
    alias = _jax_compat.alias_of_ref(value) if is_plain else None
    return value[...] if alias is None else alias
