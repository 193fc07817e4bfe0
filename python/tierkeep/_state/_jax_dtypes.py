"""The dtypes of JAX that the stored format lacks. Their arrays are stored in a wider dtype."""

from __future__ import annotations

from typing import Any

from tierkeep._state import _types
from tierkeep.errors import InvalidError

#: Maps each of these dtypes to one that holds all its values exactly.
_WIDER = {
    "int2": "int8",
    "int4": "int8",
    "uint2": "uint8",
    "uint4": "uint8",
    "float4_e2m1fn": "float8_e4m3fn",
    "float6_e2m3fn": "float8_e4m3fn",
    "float6_e3m2fn": "float8_e4m3fn",
}


def stored(dtype: Any) -> Any:
    """The dtype in which an array of `dtype` is stored."""
    return _types.library("numpy").dtype(_WIDER[dtype.name]) if is_narrow(dtype) else dtype


def is_narrow(dtype: Any) -> bool:
    """Whether an array of `dtype` is stored in another dtype."""
    return dtype.type.__name__ in _WIDER  # `dtype.name` is slow, and each save asks for each array.


def named(name: str) -> Any:
    """The narrow dtype that a checkpoint names; None if `ml_dtypes` is not installed."""
    if name not in _WIDER:
        raise InvalidError(
            f"the checkpoint has an array of the unknown dtype {name!r}: upgrade tierkeep"
        )
    return getattr(_types.library("ml_dtypes"), name, None)
