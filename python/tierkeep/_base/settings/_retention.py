"""Passes the retention settings to the core, which decides what they mean for each tier.

An adapter also passes what its framework would keep. That must not replace a value that the user
has given, now or at an earlier start, so it is marked as a `Default`.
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


def for_core(arguments: Mapping[str, Any]) -> dict[str, object]:
    """The settings among the arguments of `Checkpointer` that apply to both disk and bucket."""
    keep_last = arguments["keep_last"]
    return {
        "default_keep_last" if isinstance(keep_last, Default) else "keep_last": keep_last,
        "is_best_default": isinstance(arguments["keep_best"], Default),
        **{name: arguments[name] for name in ("keep_every", "keep_best", "metric", "mode")},
    }
