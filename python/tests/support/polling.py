"""The one way in which tests wait for something that has no event of its own."""

from __future__ import annotations

import time
from collections.abc import Callable


def until(condition: Callable[[], object], what: str = "the condition", within: float = 90) -> None:
    """Returns when `condition` is true. The limit in seconds is only for tests that would hang."""
    end = time.monotonic() + within
    while not condition():
        assert time.monotonic() < end, f"waited {within:.0f} s in vain for: {what}"
        time.sleep(0.05)
