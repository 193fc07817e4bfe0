"""Chooses the tier that a step reaches before Orbax commits it.

Orbax resumes from its newest directory, and deletes older ones whatever their tiers. So no schedule
may keep a step from that tier: after a failure, the job could be left with no step that loads.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tierkeep._settings._address import is_url
from tierkeep._settings._checks import setting

_SCHEDULES = {
    "disk": ("disk_every",),
    "object": ("disk_every", "object_every", "object_every_minutes"),
}

_WHY = (
    "a restart needs every step that Orbax has committed. To save to RAM more often than to "
    "durable storage, use `tierkeep run` in place of the handler, or give the handler a lower level"
)


def of(run: str, level: str | None) -> str:
    """`level`, or by default the most durable tier of the run."""
    return level or ("object" if is_url(run) else "disk")


def overruled(level: str, options: Mapping[str, Any]) -> dict[str, str]:
    """Maps the settings that would keep steps from `level` to the reason for ignoring them."""
    names = []
    for name in _SCHEDULES.get(level, ()):
        value = str(setting(name, options.get(name), ""))
        is_every_step = value == "1" and name != "object_every_minutes"
        if value and not is_every_step:
            names.append(name)
    return dict.fromkeys(names, _WHY)


def for_every_step(run: str, level: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """`options`, with schedules that send every step to `level`."""
    changed = dict(options)
    has_disk = not is_url(run) or options.get("disk") is not None
    if has_disk and level in _SCHEDULES:
        changed["disk_every"] = 1
    if is_url(run) and level == "object":
        changed["object_every"] = 1
    return changed
