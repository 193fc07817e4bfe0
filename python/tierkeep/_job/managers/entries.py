"""Restores the entries of a checkpoint that a framework asks for."""

from __future__ import annotations

import glob
from typing import Any

from tierkeep._cluster.ranks.identity import detect
from tierkeep._job.job import Job
from tierkeep._restore._request import Request
from tierkeep._state import _markers, _script
from tierkeep._tierkeep import Found, join_path


def fill_entries(job: Job, found: Found, state: dict[str, Any], *, cast: bool = False) -> Any:
    """Returns the filled state."""
    # Another number of ranks causes a warning about all per-rank values that are not excluded.
    # Other restores exclude nothing, which is faster.
    is_resized = len(found.other_ranks) + 1 != detect(None, None).world_size
    excluded = _other_entries(found, state) if is_resized else None
    request = Request(strict="state", exclude=excluded, cast=cast)
    restored = job.fill(found, state, request, internal=list(state))
    assert restored is not None
    return restored.state


def _other_entries(found: Found, state: dict[str, Any]) -> list[str]:
    tree, _ = _script.split_record(found.tree)
    names = [name for name in _markers.children(tree) or () if name not in state]
    return [glob.escape(join_path((name,))) for name in names]
