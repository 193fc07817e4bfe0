"""Closes Checkpointers that the script has not closed, at the end of the interpreter. If one has
lost its last save or a kept step, the process exits with 1 in place of 0.

A script that returns from its function without `close` has its last step only in RAM. So when a
Checkpointer is garbage-collected, a thread waits until the step is stored, and the interpreter
waits for this thread. A worker of a pool waits at once instead, because the pool may end it as soon
as it has the task's result.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading
import weakref
from collections.abc import Iterator
from typing import Protocol

from tierkeep._run import _pool
from tierkeep._run._closer import Closer
from tierkeep._run._session import Session
from tierkeep._tierkeep import fail_at_exit
from tierkeep.errors import TierkeepError

logger = logging.getLogger("tierkeep")


class _Open(Protocol):
    def at_exit(self) -> None: ...


_open: weakref.WeakSet[_Open] = weakref.WeakSet()

#: The threads that wait for garbage-collected Checkpointers.
_threads: set[threading.Thread] = set()
os.register_at_fork(after_in_child=_threads.clear)


def remember(handle: _Open, session: Session, closer: Closer) -> None:
    """Closes `handle` at the end of the process, unless somebody has closed it before. If `handle`
    is garbage-collected before that, a thread keeps `session` alive until its saves are stored.
    """
    _open.add(handle)
    weakref.finalize(handle, _see_to_disk, session, closer).atexit = False
    if _pool.is_child():
        _pool.wait_before_end(session.changes, lambda: _finish(closer))


@contextlib.contextmanager
def failing_the_process() -> Iterator[None]:
    """For a close whose error the script cannot catch. The exit code reports it instead."""
    try:
        yield
    except TierkeepError as error:
        notes = "".join(f". {note}" for note in getattr(error, "__notes__", ()))
        logger.error("this job has failed to store its checkpoints: %s%s", error, notes)
        fail_at_exit()
        if _pool.is_child():  # A forked child runs no exit handler.
            leave = os._exit
            vars(os)["_exit"] = lambda status: leave(status or 1)


def _see_to_disk(session: Session, closer: Closer) -> None:
    if session.opened is None or not session.is_usable:
        session.changes.undo()
        return
    with failing_the_process():
        closer.save_left_step()
    closer.check_end(is_dropped=True)
    if closer.saves.newest is not None and (_pool.is_worker() or not _finish_in_thread(closer)):
        _finish(closer)
    session.changes.undo()


def _finish_in_thread(closer: Closer) -> bool:
    """False if the interpreter is ending, and starts no thread."""
    # A thread inherits `daemon` from the one that the garbage collector happens to run on.
    thread = threading.Thread(target=_finish, args=[closer], name="tierkeep-close", daemon=False)
    _threads.add(thread)
    try:
        thread.start()
    except RuntimeError:
        _threads.discard(thread)
        return False
    return True


def _finish(closer: Closer) -> None:
    try:
        with failing_the_process():
            closer.finish()
    finally:
        _threads.discard(threading.current_thread())


@atexit.register
def _close_all() -> None:
    for handle in list(_open):
        with failing_the_process():
            handle.at_exit()
    # The interpreter does not wait for a thread that another exit handler has started.
    for thread in list(_threads):
        thread.join()
