"""Chooses the tier that a step reaches before Orbax commits it.

By default, a step reaches every tier that its schedules send it to. An explicit level holds for
every step, so it overrules the schedules.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._address import is_url
from tierkeep._base.settings._checks import setting

_SCHEDULES = {"disk": ("disk_every",), "object": ("disk_every", "object_every")}

_WHY = "the handler's level= asks for every step in that tier. Leave it out, or lower it"
_WHY_NO_CLOCK = "Orbax could not know which steps to keep for a restart. Use object_every"


def of(run: str, level: str | None, options: Mapping[str, Any]) -> str | None:
    """The tier that every step reaches. None if the schedules choose one for each step."""
    if level is None and _schedules(_last_tier(run), options):
        return None
    return level or _last_tier(run)


def _last_tier(run: str) -> str:
    return "object" if is_url(run) else "disk"


def _schedules(level: str, options: Mapping[str, Any]) -> dict[str, str]:
    """The intervals that keep some steps from `level`."""
    given = {name: str(setting(name, options.get(name), 1)) for name in _SCHEDULES.get(level, ())}
    return {name: value for name, value in given.items() if value != "1"}


def overruled(level: str | None, options: Mapping[str, Any]) -> dict[str, str]:
    """Maps the settings that have no effect at `level` to the reason."""
    reasons = dict.fromkeys(_schedules(level, options), _WHY) if level else {}
    if setting("object_every_minutes", options.get("object_every_minutes"), ""):
        reasons["object_every_minutes"] = _WHY_NO_CLOCK
    return reasons


def for_every_step(run: str, level: str | None, options: Mapping[str, Any]) -> dict[str, Any]:
    """`options`, with schedules that send every step to `level`."""
    changed = dict(options)
    has_disk = not is_url(run) or options.get("disk") is not None
    if has_disk and level in _SCHEDULES:
        changed["disk_every"] = 1
    if is_url(run) and level == "object":
        changed["object_every"] = 1
    return changed


def may_be_early(level: str | None, options: Mapping[str, Any]) -> bool:
    """Whether Orbax may commit a step before it is in the most durable tier."""
    return level != "object" if level else bool(_schedules("object", options))
