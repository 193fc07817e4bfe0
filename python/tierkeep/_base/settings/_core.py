"""Converts the arguments of `Checkpointer` to the settings of the core (`src/settings.rs`)."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings import _agent, _replicas, _retention
from tierkeep._base.settings._address import absolute, bucket, of_disk
from tierkeep._base.settings._checks import size

_UNCHANGED = ("job", "replicas", "redundancy", "slots", "threads")


def core_settings(
    arguments: Mapping[str, Any],
    place: tuple[str, str | None],
    rank: int,
    world_size: int,
    savers: list[int],
    skip_if_busy: bool,
) -> dict[str, object]:
    """`place` is the result of `places`."""
    ram_dir, limit = arguments["ram_dir"], arguments["ram_bytes_max"]
    limit = None if limit is None else size("ram_bytes_max", limit)
    return {
        "rank": rank,
        "world_size": world_size,
        "savers": savers,
        "replicated": _replicas.rules(arguments["replicated"], savers),
        "attempt_id": arguments["attempt_id"],
        "agent": _agent.requested(arguments["agent"], ram_dir, limit, place),
        "ram_dir": None if ram_dir is None else absolute(os.fsdecode(ram_dir)),
        "ram_bytes_max": limit,
        "never_skips": not skip_if_busy,
        **{name: arguments[name] for name in _UNCHANGED},
        **_retention.for_core(arguments),
        **of_disk(place, arguments),
        **bucket((*place, arguments["storage_options"]), arguments),
        **(arguments["timeouts_s"] or {}),
    }


def place_settings(
    options: Mapping[str, Any], place: tuple[str, str | None], rank: int, world_size: int
) -> dict[str, Any]:
    """Only the settings that say where a run is, from any options. Waits for no other rank."""
    ram_dir = options.get("ram_dir")
    limit = options.get("ram_bytes_max")
    limit = None if limit is None else size("ram_bytes_max", limit)
    return {
        "rank": rank,
        "world_size": world_size,
        "agent": _agent.requested(options.get("agent"), ram_dir, limit, place),
        "ram_dir": None if ram_dir is None else absolute(os.fsdecode(ram_dir)),
        "ram_bytes_max": limit,
        "replicas": options.get("replicas"),
        "object": place[1],
        "storage_options": dict(options.get("storage_options") or {}) or None,
        **(options.get("timeouts_s") or {}),
    }
