"""Records that the script itself has ended training with an error, as after a loss of NaN.

This module only supplies that fact. The core decides whether a later start goes back because of it
(`catalog/resume/non_finite.rs`).

# Invariants

- Only a start that has restored its training state, or found none to restore, records an abort.
- Only the lowest rank that saves records one.
- A stop signal, Ctrl-C and one of tierkeep's own errors are no aborts, and neither is an error
  after the last step. The loss of another rank is one, because it arrives as an ordinary error.
- An exit code is seen only if it leaves a `with` block or comes from `sys.exit`. Python does not
  pass it to the handlers of `atexit`.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from tierkeep._base import _late
from tierkeep._run import _stop
from tierkeep._run._session import Session
from tierkeep.errors import TierkeepError

logger = logging.getLogger("tierkeep")

#: By convention, a process exits with 128 plus the number of the signal that has stopped it.
_SIGNAL_CODES = range(129, 160)

#: The sessions that record an abort.
_watched: weakref.WeakSet[Session] = weakref.WeakSet()
#: A call of `sys.exit` since the newest step.
_exit: SystemExit | None = None


def watch(session: Session) -> None:
    """Called when training begins."""
    forget_exit()
    session.changes.patch(sys, "exit", _noting_exit)
    if session.is_first:
        _watched.add(session)


def forget_exit() -> None:
    """Training goes on, so the script has caught any earlier `SystemExit`."""
    global _exit
    _exit = None


def is_exiting() -> bool:
    """Whether the script has ended, as in a handler of `atexit`."""
    return not threading.main_thread().is_alive()


def current_error() -> BaseException | None:
    """The exception that is being handled, or else the one that has ended the script."""
    ended = (getattr(sys, "last_value", None) or _exit) if is_exiting() else None
    return sys.exc_info()[1] or ended


def end_with(session: Session, step: int) -> None:
    """Before the last save: nothing skips it, and it goes to all tiers. All ranks call this."""
    session.handle.end_with(step)
    _watched.discard(session)


def note_error(session: Session) -> None:
    """Called before `session` closes because of the exception that is being handled, or that has
    ended the script.
    """
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if error is not None and session in _watched:
        _note(session, error)


def shown_after(seconds: float) -> contextlib.AbstractContextManager[None]:
    """Logs the exception that is being handled, if the block holds it back for so long. The
    process may be killed before Python prints it.
    """
    error = sys.exc_info()[1]
    if not isinstance(error, Exception):
        return contextlib.nullcontext()
    text = "the job ends with %r, once it has stored its newest step"
    return _late.after(seconds, lambda: logger.error(text, error, exc_info=error))


def _noting_exit(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def noting_exit(status: object = None, /) -> Any:
        global _exit
        if threading.current_thread() is threading.main_thread():
            _exit, error = SystemExit(status), SystemExit(status)
            error.__context__ = sys.exc_info()[1]
            for session in list(_watched):
                _note(session, error)
        return original(status)

    return noting_exit


def _note(session: Session, error: BaseException) -> None:
    if session.is_usable and session.opened is not None:
        session.opened.note_abort(is_abort(error) and not _stop.is_requested())


def is_success(error: BaseException | None) -> bool:
    """Whether a script that ends with `error` exits with 0."""
    return error is None or (isinstance(error, SystemExit) and not error.code)


def is_abort(error: BaseException) -> bool:
    """Whether a script that ends with `error` has failed by itself."""
    if isinstance(error, SystemExit):
        if error.code in (None, 0) or error.code in _SIGNAL_CODES:
            return False
    elif not isinstance(error, Exception):
        return False
    # A script may catch an error, and exit or raise another one.
    seen: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in seen:
        if isinstance(cause, TierkeepError | KeyboardInterrupt):
            return False
        seen.append(cause)
        cause = cause.__cause__ or cause.__context__
    return True
