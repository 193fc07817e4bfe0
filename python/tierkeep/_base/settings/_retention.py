"""An adapter passes what its framework would keep. That must not replace a value that the user has
given, now or at an earlier start, so it is marked as a `Default`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any


class Default(int):
    """A `keep_last` or `keep_best` that applies only if the run has no such setting."""


def keeping(limit: int | None, options: Mapping[str, Any]) -> dict[str, Any]:
    """`options` of a `Checkpointer`, for a framework that keeps its newest `limit` checkpoints.
    Without a limit it keeps all of them.
    """
    if options.get("keep_last") is not None:
        return dict(options)
    return {**options, "keep_last": Default(limit or sys.maxsize)}
