"""Reads what the loops of releases up to 0.2.2 saved beside the state: JSON (core/FORMAT.md)."""

from __future__ import annotations

import base64
import json
import zlib
from typing import Any

from tierkeep._job.loaders.generators import States, origin_of
from tierkeep._state._encoded import array_of
from tierkeep._state._old_json import decoded
from tierkeep._state._rng import plain


def members(text: str, origins: dict[str, Any]) -> dict[str, Any]:
    """The record in today's form. `origins` are the states of this rank's generators from before
    the restore, as their libraries have them.
    """
    found: dict[str, Any] = json.loads(text)
    if "rng" in found:
        found["rng"] = decoded(found["rng"])
    if "position" not in found:
        return found
    found["generators"] = _states(found["generators"])
    found["origins"] = {
        name: origin_of(origins[name]) if _old_origin(origins[name]) == checksum else None
        for name, checksum in found["origins"].items()
        if name in origins
    }
    position = found["position"]
    position["start"] = _states(position["start"])
    if position["kind"] != "sampler":
        position["batch_size"] = 0  # They stored 1 for any size.
    if position["kind"] in ("iterator", "state"):
        position["replicas"] = 0
    details = position["details"]
    for name in details.keys() & {"state", "ahead"}:
        details[name] = decoded(details[name])
    if "seeds" in details:
        details["seeds"] = _states(details["seeds"])
    if "workers" in details:
        details["workers"] = [
            _states({_in_worker(name): state for name, state in states.items()})
            for states in details["workers"]
        ]
    return found


def _in_worker(name: str) -> str:
    return f".dataset{name}" if name.startswith(".") else name


def _states(stored: dict[str, Any]) -> States:
    return {name: plain(decoded(state)) for name, state in stored.items()}


def _old_origin(state: Any) -> int:
    """Their checksum of a generator's first state, which was that of its JSON."""

    def stored(value: Any) -> Any:
        if isinstance(value, tuple | list):
            return [type(value).__name__, list(map(stored, value))]
        if isinstance(value, dict):
            return ["dict", [[key, stored(item)] for key, item in value.items()]]
        if (array := array_of(value)) is not None:
            return [array.lib, base64.b64encode(array.data).decode(), array.dtype, array.shape]
        return value

    return zlib.crc32(json.dumps(stored(state)).encode())
