"""`bar`: a progress bar for one save."""

from __future__ import annotations

import os
import sys
import time
from typing import TextIO

from tierkeep._tierkeep import Progress, Save, parse_boolean

_WIDTH = 30
_SECONDS = 0.1


def bar(
    save: Save,
    *,
    file: TextIO | None = None,
    disable: bool | None = None,
    timeout_s: float = 3600.0,
) -> Save:
    """Draws a progress bar until `save` has reached every tier that it goes to, or has failed.

    It draws only on a terminal and only on rank 0; elsewhere it waits silently. The environment
    variable `TIERKEEP_PROGRESS` (1 or 0) overrides both. This function does not raise the error of
    a failed save: `save.wait` does.

    Args:
        save: what `Checkpointer.save` returned.
        file: where to draw; default: standard error.
        disable: True: never draw. False: draw, terminal or not.
        timeout_s: seconds after which it returns in any case.
    """
    out = sys.stderr if file is None else file
    now = save.progress()
    draws = _draws(out, disable, now.rank)
    end = time.monotonic() + timeout_s
    while not now.done and time.monotonic() < end:
        if draws:
            out.write(f"\r{line(now)}")
            out.flush()
        time.sleep(_SECONDS)
        now = save.progress()
    if draws:
        out.write(f"\r{line(now)}\n")
        out.flush()
    return save


def _draws(out: TextIO, disable: bool | None, rank: int) -> bool:
    if (is_on := parse_boolean(os.environ.get("TIERKEEP_PROGRESS", ""))) is not None:
        return is_on
    if disable is not None:
        return not disable
    return rank == 0 and out.isatty()


def line(now: Progress) -> str:
    """The progress bar for `now`, as text."""
    share = now.disk_bytes / now.bytes if now.bytes else 0.0
    if now.disk:
        share = 1.0
    filled = round(_WIDTH * share)
    mib = 1 << 20
    level = "disk" if now.disk else "ram" if now.ram else "copying"
    end = (
        f" failed: {now.error}" if now.error else f" skipped: {now.skipped}" if now.skipped else ""
    )
    return (
        f"step {now.step} [{'#' * filled}{'.' * (_WIDTH - filled)}] "
        f"{now.disk_bytes / mib:.1f}/{now.bytes / mib:.1f} MiB {level}{end}"
    )
