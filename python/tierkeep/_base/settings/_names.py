"""Finds the run and the step that a path names."""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from tierkeep._tierkeep import is_supported
from tierkeep.errors import InvalidError

_STEP = re.compile(
    r"(?:(?:step|global_step|checkpoint|ckpt|epoch|iter|iteration)[-_.=]?)?([0-9]{1,18})"
)


class Place(NamedTuple):
    """A run, and perhaps a step of it."""

    #: The run's directory, or its place in a bucket.
    run: str
    #: None: the newest step if a caller reads, the next step if a caller writes.
    step: int | None


def place(checkpoint_id: str | os.PathLike[str]) -> Place:
    """`<run>/step-100` (or `checkpoint-100`, `epoch_3`, `100`) is a step of `<run>`; any other path
    is a run.
    """
    path = os.fsdecode(checkpoint_id).removeprefix("tierkeep://").rstrip("/")
    if not path:
        raise InvalidError(f"{checkpoint_id!r} is not a checkpoint path: use <run>/step-<number>")
    run, _, last = path.rpartition("/")
    numbered = _STEP.fullmatch(last)
    if numbered is None or not run:
        return Place(path, None)
    return Place(run, int(numbered[1]))


def is_place(checkpoint_id: str | os.PathLike[str]) -> bool:
    """Whether `checkpoint_id` may name a checkpoint of tierkeep. torch asks each storage this."""
    path = os.fsdecode(checkpoint_id)
    return bool(path.strip("/")) and (path.startswith("tierkeep://") or is_supported(path))
