"""What `restore` logs if it finds no run: a person may have mistyped the path."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping

from tierkeep._tierkeep import similar_runs

logger = logging.getLogger("tierkeep")


def begins_new(
    destination: str, options: Mapping[str, str] | None = None, *, is_new_folder: bool = False
) -> None:
    """Logs that a run begins at step 0. This is a warning if a run with nearly the same name exists
    beside it; if this run's folder is new, also one in a folder with nearly the same name. Names
    that differ only in their digits do not count, because they belong to one sweep.
    """
    folder = destination.rpartition("/")[0] + "/"
    found = similar_runs(destination, dict(options or {}))
    meant = [
        run.removeprefix(folder)
        for run in found
        if (is_new_folder or run.startswith(folder)) and _letters(run) != _letters(destination)
    ]
    line = f"{destination} has no checkpoint yet: training starts at step 0"
    if not meant:
        logger.info("%s", line)
        return
    beside = " beside it" if "/" not in "".join(meant) else ""
    names = " and ".join(f"`{run}`" for run in meant)
    verb = "exists" if len(meant) == 1 else "exist"
    logger.warning("%s. Is the path right? %s %s%s", line, names, verb, beside)


def _letters(name: str) -> str:
    return re.sub(r"[0-9]+", "0", name)
