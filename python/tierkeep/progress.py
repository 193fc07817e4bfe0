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
    """Waits until `save` has reached every tier that it goes to, or has failed, and draws a
    progress bar in the meantime.

    By default, it draws only on rank 0, and only if the output is a terminal. Otherwise it waits
    silently. To make every rank draw, or none, set the environment variable `TIERKEEP_PROGRESS` to
    1 or 0. This variable also overrides `disable`.

    If the save fails, this function does not raise the error. Call `save.wait` if you want it
    raised.

    Args:
        save: The `Save` that `Checkpointer.save` has returned.
        file: The stream to draw on. The default is standard error.
        disable: Pass True to hide the bar. Pass False to draw it on any rank, even if the output is
            not a terminal. With None, only rank 0 draws it, and only on a terminal.
        timeout_s: After this many seconds, the function returns even if the save is not done.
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
