"""Closes Checkpointers that the script has not closed, at the end of the interpreter. If a
Checkpointer is garbage-collected before that, its newest step still gets to disk.

A script that returns from its function without `close` has its last step only in RAM. So a thread
waits until the step is on disk, and the interpreter waits for this thread. A worker of a pool
waits at once instead, because the pool may end it as soon as it has the task's result.
"""

from __future__ import annotations

import atexit
import contextlib
import threading
import weakref
from typing import Protocol

from tierkeep._run import _pool
from tierkeep._run._saver import Saver
from tierkeep._run._saves import Saves, most_durable
from tierkeep._run._session import Session
from tierkeep.errors import TierkeepError

_WAIT_SECONDS = 1800.0


class _Open(Protocol):
    def at_exit(self) -> None: ...


_open: weakref.WeakSet[_Open] = weakref.WeakSet()


def remember(handle: _Open, session: Session, saver: Saver) -> None:
    """Closes `handle` at the end of the process, unless somebody has closed it before. If `handle`
    is garbage-collected before that, a thread keeps `session` alive until its saves are on disk.
    """
    _open.add(handle)
    weakref.finalize(handle, _see_to_disk, session, saver).atexit = False
    if _pool.is_worker():
        _pool.wait_before_end(session.changes, lambda: _wait(session, saver.saves))


def _see_to_disk(session: Session, saver: Saver) -> None:
    if session.opened is None or not session.is_usable:
        session.changes.undo()
        return
    saver.warn_of_unsaved_steps()
    if _pool.is_worker():
        _wait(session, saver.saves)
    elif saver.saves.newest is not None:
        thread = threading.Thread(target=_wait, args=[session, saver.saves], name="tierkeep-close")
        with contextlib.suppress(RuntimeError):  # The interpreter is ending and starts no thread.
            thread.start()
    session.changes.undo()


def _wait(session: Session, saves: Saves) -> None:
    # A failure is logged where it happens. RAM keeps the step. If the same script opens the run
    # again meanwhile, the new session takes over.
    with contextlib.suppress(TierkeepError):
        if saves.newest is not None:
            saves.wait_all(most_durable(saves.newest), _WAIT_SECONDS)


@atexit.register
def _close_all() -> None:
    for handle in list(_open):
        handle.at_exit()
