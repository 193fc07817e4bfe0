"""Lets a worker of a `multiprocessing.Pool` end.

A pool ends its workers with SIGTERM, and then waits for them without a limit. A worker that takes
the signal as a request to stop its training would return to the pool and wait for a task for ever.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from tierkeep._base._changes import Changes, Undo

logger = logging.getLogger("tierkeep")

#: As long as torchrun and Kubernetes allow by default.
_GRACE_SECONDS = 30.0

#: For each open Checkpointer, a function that waits until its saves are stored.
_waits: list[Callable[[], None]] = []


def is_child() -> bool:
    """Whether `multiprocessing` has started this process."""
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


def is_worker() -> bool:
    """Whether this process is a worker of a pool."""
    worker = getattr(sys.modules.get("multiprocessing.pool"), "worker", None)
    if worker is None:
        return False
    return vars(sys.modules["multiprocessing"].current_process()).get("_target") is worker


def wait_before_end(changes: Changes, wait: Callable[[], None]) -> None:
    """Makes this child call `wait` before it ends. A forked one runs no `atexit` function."""

    def register() -> Undo:
        _waits.append(wait)
        at_exit = sys.modules["multiprocessing.util"].Finalize(None, wait, exitpriority=0)

        def undo() -> None:
            at_exit.cancel()
            _waits.remove(wait)

        return undo

    changes.make(wait, register)


def end_after_grace(is_stopping: Callable[[], bool]) -> None:
    """Called at a SIGTERM. Gives the task time to stop, and then ends the worker."""

    def end() -> None:
        time.sleep(_GRACE_SECONDS)
        if not is_stopping():
            return
        logger.warning("ending this worker of a pool, %g s after its SIGTERM", _GRACE_SECONDS)
        try:
            for wait in list(_waits):
                wait()
        finally:
            os._exit(128 + signal.SIGTERM)

    threading.Thread(target=end, name="tierkeep-pool", daemon=True).start()
