"""Logs what a thread is waiting for, if it is blocked for long."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from tierkeep._base._files import nearest

logger = logging.getLogger("tierkeep")

_FOLDER_SECONDS = 5.0


@contextlib.contextmanager
def after(seconds: float, log: Callable[[], None]) -> Iterator[None]:
    """Calls `log` on another thread if the block takes so long."""
    timer = threading.Timer(seconds, log)
    with contextlib.suppress(RuntimeError):  # The process may lack threads.
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def wait_for_folder(path: str) -> None:
    """Returns when the file system of `path` answers. No client caches this call."""
    text = "the file system of %s does not answer, and the job waits for it: check its server"
    with after(_FOLDER_SECONDS, lambda: logger.warning(text, path)), contextlib.suppress(OSError):
        os.statvfs(nearest(Path(path).absolute()))
