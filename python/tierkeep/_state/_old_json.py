"""Decodes the values that the loops of releases up to 0.2.2 stored as JSON (core/FORMAT.md)."""

from __future__ import annotations

import base64
import collections
from typing import Any

from tierkeep._state._encoded import Array
from tierkeep.errors import InvalidError

_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_DICTS = {"dict": dict, "OrderedDict": collections.OrderedDict, "Counter": collections.Counter}


def decoded(stored: Any) -> Any:
    """A scalar is stored as it is, and any other value as a list that begins with its type."""
    if not isinstance(stored, list):
        return stored
    name, content, *form = stored
    if name in _SEQUENCES:
        return _SEQUENCES[name](map(decoded, content))
    if name in _DICTS:
        return _DICTS[name]({decoded(key): decoded(item) for key, item in content})
    if name == "deque":
        return collections.deque(map(decoded, content), *form)
    if name not in ("bytes", "numpy", "torch"):
        raise InvalidError(
            f"the loop's record in the checkpoint has a value of the type {name!r}, which no "
            "release of tierkeep writes: resume from another step"
        )
    data = base64.b64decode(content)
    if name == "bytes":
        return data
    array = Array(name, form[0], form[1], data).decode(None)
    return array[()] if name == "numpy" else array
