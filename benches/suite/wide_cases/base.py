"""What all cases share."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from direct import RAM_ONLY
from harness import settle, warm_free_memory

import tierkeep

#: A measurement with its seconds, and a baseline with its seconds.
Row = tuple[str, list[float], str, list[float]]


class Input(NamedTuple):
    folder: Path
    dice: random.Random
    is_large: bool
    rounds: int

    def count(self, small: int, large: int) -> int:
        """About one of the two numbers."""
        return round((large if self.is_large else small) * self.dice.uniform(0.8, 1.25))

    def open(self, name: str = "run", **options: Any) -> tierkeep.Checkpointer:
        return tierkeep.Checkpointer(self.folder / name, **RAM_ONLY, **options)


def timed(new: Callable[[], Any], work: Callable[[Any], object], warm_bytes: int = 0) -> float:
    """The seconds of `work` on the result of `new`."""
    made = new()
    if warm_bytes:
        warm_free_memory(warm_bytes)
    settle()
    begun = time.perf_counter()
    _result = work(made)  # It is freed after the clock has stopped.
    return time.perf_counter() - begun


def megabytes(count: int) -> str:
    return f"{count / 1e6:.0f} MB" if count > 5e6 else f"{count / 1e6:.1f} MB"
