"""Keeps Orbax's clean-up from deleting runs.

Orbax may commit a checkpoint by a file in its directory (`AtomicityMode.COMMIT_FILE`, the default
on gs://). Every directory without this file then counts as an unfinished checkpoint, and a manager
with `cleanup_tmp_directories=True` deletes it when it starts. So the manager's subdirectory that
contains a run gets this file before the first byte of the run is written.

Runs of tierkeep 0.1.0 may be in a directory without the file. Orbax cleans up in the manager's
constructor, before it calls any handler. So `_lost.guard` wraps this constructor, and marks
such directories first. This cannot help managers that a process creates before it imports
`tierkeep.orbax`, or without importing it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from etils import epath

from tierkeep._base.settings._address import is_url

logger = logging.getLogger("tierkeep")

#: The name that Orbax uses.
_COMMIT_FILE = "commit_success.txt"


def mark(root: epath.Path, path: str) -> None:
    """Creates the subdirectory of `root` that contains `path`, and marks it as finished."""
    below = _below(root, path)
    if below is None:
        return
    commit_file = below / _COMMIT_FILE
    if not commit_file.exists():
        below.mkdir(parents=True, exist_ok=True)
        commit_file.write_text("tierkeep keeps runs here: this is no unfinished checkpoint\n")


def mark_existing(root: epath.Path, runs: Iterable[str]) -> None:
    """Marks the directories in `root` that have the default run, or one of `runs`."""
    for path in (str(root / "tierkeep" / "default"), *runs):
        below = _below(root, path)
        try:
            if below is not None and below.exists():
                mark(root, path)
        except OSError as error:
            logger.warning("Orbax may delete %s: marking it as finished failed: %s", below, error)


def _below(root: epath.Path, path: str) -> epath.Path | None:
    """The subdirectory of `root` that contains `path`; None if `path` is not below `root`."""
    start = f"{root}"
    if not is_url(start):
        start, path = os.path.realpath(start), os.path.realpath(path)
    inside = path.removeprefix(f"{start.rstrip('/')}/")
    return None if inside == path else root / inside.split("/")[0]
