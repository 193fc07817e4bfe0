"""Refuses a job whose own agents have no room for its state and the replicas.

The sum is a lower bound, so a job that fits is never refused.
"""

from __future__ import annotations

import os
import shutil
from typing import Any

from tierkeep._cluster.nodes.place import Place
from tierkeep._cluster.ranks.group import Group
from tierkeep._tierkeep import ram_limit, size_in_words
from tierkeep.errors import InvalidError


def check(group: Group, place: Place, settings: dict[str, Any], state_bytes: int) -> None:
    """Raises on all ranks. `state_bytes` is the size of this rank's state, or 0 if unknown."""

    def report() -> dict[str, Any]:
        limit = settings["ram_bytes_max"]
        if limit is None:
            limit = ram_limit(place.ram_root, None)
            # Slots can be files there.
            temporary = [os.environ.get("TMPDIR", "/tmp"), "/var/tmp"]
            for folder in filter(os.path.isdir, [place.path] if place.has_disk else temporary):
                limit += shutil.disk_usage(folder).free
        return {"node": place.node, "limit": limit, "bytes": state_bytes}

    def judge(reports: list[dict[str, Any]]) -> None:
        sizes = [it["bytes"] for it in reports]
        size = max(sizes) if settings["replicated"] else sum(sizes)
        replicas = 1 if settings["replicas"] is None else settings["replicas"]
        held = min(settings["slots"], 2) * replicas
        copies = settings["slots"] + (held if settings["redundancy"] == "copies" else 0)
        limits = {it["node"]: it["limit"] for it in reports}
        if copies * size > (room := sum(limits.values())):
            raise InvalidError(
                f"the job needs memory for {copies} copies of its state of {size_in_words(size)}, "
                f"but the budgets in {place.ram_root} on its {len(limits)} nodes add up to "
                f"{size_in_words(room)}. Enlarge /dev/shm or TIERKEEP_RAM_BYTES_MAX, or save "
                "memory with slots=1, replicated= or replicas=0"
            )

    group.decide(report, judge, place.wait_s)
