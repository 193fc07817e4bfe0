"""Signals and exits under a framework that has its own opinion of them."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

from tierkeep._job import decisions
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._run import _stop


class Stop:
    """How the jobs of a callback end at a stop signal, and whether one has stopped the last job."""

    def __init__(self, *, exits: bool = True) -> None:
        #: False if the script has said that it handles a stop itself.
        self.exits = exits
        self.has_happened = False

    def forget(self) -> None:
        """The script trains again, so only a new signal stops it."""
        if self.has_happened:
            _stop.forget()
        self.has_happened = False


def listen_before_framework(job: HasParts, leave: int | None) -> Callable[[], None]:
    """Installs our handlers before the framework installs its own. That gets the signal `leave`,
    unless the script handles or ignores it. Call the result afterwards: it replaces the framework's
    handler of SIGTERM, which would exit without a save.
    """
    listener = parts_of(job).schedule.listener
    ours = None
    if threading.current_thread() is threading.main_thread():
        left = leave if leave is not None and _stop.is_free(leave) else None
        listener.start()
        if left is not None:
            signal.signal(left, signal.SIG_DFL)
        if _stop.is_ours(signal.SIGTERM):
            ours = signal.getsignal(signal.SIGTERM)

    def take_sigterm_back() -> None:
        if ours is not None:
            signal.signal(signal.SIGTERM, ours)
            listener.watch_for_dead_ranks()

    return take_sigterm_back


def releasing_ctrl_c(job: HasParts, loop: Callable[..., Any], /, *args: Any, **more: Any) -> Any:
    """Runs a loop that has no hook for an exception, after which Ctrl-C must interrupt again."""
    try:
        return loop(*args, **more)
    finally:
        parts_of(job).schedule.listener.release_ctrl_c()


def exit_as_interrupted() -> NoReturn:
    """In place of a `KeyboardInterrupt` that the framework would catch."""
    raise SystemExit(decisions.exit_code(signal.SIGINT))


def name_termination(error: BaseException) -> None:
    """For a framework that answers SIGTERM with a bare `SystemExit`, which means success."""
    if isinstance(error, SystemExit) and not error.args:
        error.code = decisions.exit_code(signal.SIGTERM)


def has_native_sigterm_handler() -> bool:
    """Whether code outside Python handles SIGTERM, as JAX's preemption service does."""
    has_python_handler = signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
    return not has_python_handler and not _stop.is_free(signal.SIGTERM)


def is_among(number: int, stop_signals: Iterable[str | int] | None) -> bool:
    """Whether the script has named this signal."""
    return number in (_stop.numbers(stop_signals) or ())


def defaults(*, with_sigterm: bool) -> list[int]:
    """The stop signals for a script that has named none. They include those that a batch script
    ignores for the sake of its launcher.
    """
    signals = set(_stop.with_ignored() or _stop.defaults())
    if not with_sigterm:
        signals.discard(signal.SIGTERM)
    return sorted(signals)
