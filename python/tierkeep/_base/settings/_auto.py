"""The settings of `every="auto"`. The schedule itself is in the core (`checkpointer/auto.rs`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._checks import at_least_one, minutes_of, setting, size
from tierkeep.errors import InvalidError

_LIMITS = ("disk_bytes_per_day_max", "object_bytes_per_day_max")


def limits(arguments: Mapping[str, Any]) -> tuple[int, ...] | None:
    """The bytes a day for the disk and for the bucket, or None if `every` is not "auto"."""
    every = setting("every", arguments["every"], 1)
    if not isinstance(every, str) or every != "auto":
        for name in _LIMITS:
            if arguments[name] is not None:
                raise InvalidError(f'{name} limits only every="auto": pass that, or remove {name}')
        return None
    if minutes_of(arguments["every_minutes"]):
        raise InvalidError('every="auto" chooses the time between saves: remove every_minutes')
    return tuple(
        at_least_one(name, size(name, setting(name, arguments[name], "1TB"))) for name in _LIMITS
    )


def check_tiers(settings: Mapping[str, Any]) -> None:
    """Refuses settings that select by divisibility, which irregular steps would rarely meet."""
    for tier in ("disk", "object"):
        if (every := settings.get(f"{tier}_every", 1)) != 1:
            raise InvalidError(
                f'every="auto" chooses the steps for each tier: remove {tier}_every = {every}. To '
                f"write less, set {tier}_bytes_per_day_max"
            )
