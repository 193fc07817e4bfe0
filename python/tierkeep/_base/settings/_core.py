"""Converts the arguments of `Checkpointer` to the settings of the core (`src/settings.rs`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings import _agent, _replicas
from tierkeep._base.settings._retention import Default
from tierkeep._base.settings._table import BUCKET, CORE, DISK, PLACE, having, passed, value
from tierkeep.errors import InvalidError


def core_settings(
    arguments: Mapping[str, Any],
    place: tuple[str, str | None],
    rank: int,
    world_size: int,
    savers: list[int],
) -> dict[str, Any]:
    """`place` is the result of `places`. Refuses the settings of a tier that the run lacks."""
    settings = {name: value(name, arguments) for name in having(CORE)}
    settings["savers"] = savers
    settings["replicated"] = _replicas.rules(settings["replicated"], savers)
    settings["is_best_default"] = isinstance(settings["keep_best"], Default)
    if isinstance(settings["keep_last"], Default):
        settings["default_keep_last"] = settings.pop("keep_last")
    path, url = place
    if path == url and (of_disk := passed(DISK, arguments)):
        raise InvalidError(
            f"{of_disk[0]}= is for checkpoints on disk, and this run saves from RAM only to "
            f'{path}: name a directory on this node too, as in disk="/nvme"'
        )
    if url is None and (of_bucket := ", ".join(f"{it}=" for it in passed(BUCKET, arguments))):
        raise InvalidError(f"{path} is a directory: leave out {of_bucket}, only for a bucket")
    return settings | place_settings(arguments, place, rank, world_size)


def place_settings(
    options: Mapping[str, Any], place: tuple[str, str | None], rank: int, world_size: int
) -> dict[str, Any]:
    """Only the settings that say where a run is, from any options. Waits for no other rank."""
    found = {name: value(name, options) for name in having(PLACE)}
    if found["storage_options"] is not None:
        found["storage_options"] = dict(found["storage_options"])
    agent = _agent.requested(options.get("agent"), found["ram_dir"], found["ram_bytes_max"], place)
    found.update(rank=rank, world_size=world_size, agent=agent, object=place[1])
    return {**found, **(value("timeouts_s", options) or {})}
