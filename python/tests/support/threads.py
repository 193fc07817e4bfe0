"""For tests that act while another thread waits or works."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from pathlib import Path

import pytest
from polling import until

import tierkeep


def until_blocked(thread: threading.Thread, unless: threading.Event | None = None) -> bool:
    """Returns True once `thread` stays at one instruction while this thread runs.
    Returns False if it ends first, or if `unless` is set.
    """
    last, samples = None, 0
    while samples < 5:
        time.sleep(0.02)
        frame = sys._current_frames().get(thread.ident or 0)
        if frame is None or (unless is not None and unless.is_set()):
            return False
        place = (frame.f_code, frame.f_lasti)
        samples = samples + 1 if place == last else 0
        last = place
    return True


def is_preparing_slots() -> bool:
    """Whether a background thread of this process is creating slots."""
    for path in Path("/proc/self/task").glob("*/comm"):
        with contextlib.suppress(OSError):  # It has ended meanwhile.
            if path.read_text().startswith("tierkeep-prepar"):
                return True
    return False


def until_missing(save: tierkeep.Save, ranks: str) -> None:
    """Returns once the background thread has found that `save` waits for `ranks`."""

    def error() -> str:
        with pytest.raises(tierkeep.DeadlineError) as caught:
            save.wait("ram", 0.02)
        return str(caught.value)

    until(lambda: f"missing {ranks}" in error(), lambda: f"{ranks} in: {error()}", pause=0)
