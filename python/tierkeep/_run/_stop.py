"""Notes the signals that ask a job to stop, until the training loop asks for them.

A Checkpointer listens from its first `stop_requested` until it is closed. So in a script that never
asks, each signal does what it always did. This module only knows the signals of this process. The
core decides at which step several ranks stop.

# Invariants

- When the last listener is closed, the previous handler comes back. If ours has to stay, it acts as
  the previous one, and the next listener reuses it, on any thread.
- A stop that is under way outlasts `close`: later Checkpointers stop too, and a launcher's copy of
  the signal does not end the script. A Ctrl-C does not: a notebook trains again after one.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from tierkeep._base._changes import Changes, Undo
from tierkeep._run import _pool, _stuck, _supervisor
from tierkeep._run._session import Session
from tierkeep._state._types import torch_if_imported
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# A launcher may pass on a signal that was sent to its whole process group. Two signals within
# this time are one request.
_ONE_REQUEST_SECONDS = 1.0

# Slurm (`--signal=USR1@300`) and submitit send one of these before the end of a job. Without a
# handler it ends the process. A handler that the script has set means something else, and stays.
_UNLESS_HANDLED = frozenset({signal.SIGUSR1, signal.SIGUSR2})

_NEVER = frozenset({signal.SIGKILL, signal.SIGSTOP})

_ADVICE = "Call loop() or stop_requested() of any Checkpointer once on the main thread first"
_ADVICE_FOR_RAY = "Under Ray Train, call save() when ray.train.get_preemption_info() is not None"


def numbers(names: Iterable[str | int] | None) -> frozenset[int] | None:
    """The numbers of the named signals, as in `["SIGUSR1"]`; None means the default signals.

    Raises:
        InvalidError: there is no such signal, or no process can handle it.
    """
    if names is None:
        return None
    if isinstance(names, str | int):
        raise InvalidError(f"stop_signals = {names!r}: must be a list, as in [{names!r}]")
    return frozenset(_number(name) for name in names)


def _number(name: str | int) -> int:
    text = str(name).upper()
    try:
        number = signal.Signals(name) if isinstance(name, int) else signal.Signals[text]
    except (KeyError, ValueError):
        known = signal.Signals.__members__
        if f"SIG{text}" not in known:
            raise InvalidError(f"stop_signals: there is no signal {name!r}") from None
        number = known[f"SIG{text}"]
    if number in _NEVER:
        raise InvalidError(f"stop_signals: no process can handle {number.name}")
    return number


class _Stop:
    """The request to stop this process."""

    def __init__(self) -> None:
        self.requested = False
        self.first_signal: int | None = None
        self.first_term = 0.0
        self.first_ctrl_c = 0.0
        #: Set when a loop in another thread has stopped, and the main thread is to exit too.
        self.exit_code: int | None = None
        self.ignores_repeats = False
        self.has_warned = False

    def is_repeat(self, number: int) -> bool:
        """Whether this signal only repeats the request."""
        if not self.requested:
            return False
        if number != signal.SIGTERM or self.ignores_repeats:
            return True
        return bool(self.first_term) and time.monotonic() - self.first_term <= _ONE_REQUEST_SECONDS

    def note(self, number: int) -> None:
        self.requested = True
        if self.first_signal in (None, signal.SIGINT):
            self.first_signal = number
        if number != signal.SIGTERM:
            return
        if not self.first_term:
            self.first_term = time.monotonic()
            if _pool.is_worker():
                _pool.end_after_grace(lambda: self.requested)
        elif not self.is_repeat(number):
            _end(number)  # A second SIGTERM ends the process at once.


class _Handler:
    """Our handler of one signal, on top of `before`."""

    def __init__(self, before: Any) -> None:
        self.before = before
        self.pid = os.getpid()
        self.is_listening = False
        self.has_other_ranks = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if (code := _stop.exit_code) is not None:
            _stop.exit_code = None
            raise SystemExit(code)
        if callable(self.before) and not self._takes_ctrl_c(number):
            self.before(number, frame)
        if os.getpid() != self.pid:
            # A forked child has inherited the handler but not the training loop. It survives
            # Slurm's warning, which goes to all processes of a job step.
            is_handled = self.is_listening and number in _UNLESS_HANDLED
        elif self.is_listening:
            _stop.note(number)
            is_handled = True
        else:
            is_handled = _stop.is_repeat(number)
        # A later handler that calls this one has replaced the default action.
        has_default = self.before in (signal.SIG_DFL, None) and signal.getsignal(number) is self
        if has_default and not is_handled:
            _end(number)

    def _takes_ctrl_c(self, number: int) -> bool:
        """Whether this is the first Ctrl-C, or a launcher's copy of it. The second interrupts."""
        interrupts = number == signal.SIGINT and self.before is signal.default_int_handler
        if not (interrupts and self.is_listening and os.getpid() == self.pid):
            return False
        if _stop.first_ctrl_c:
            is_soon = time.monotonic() - _stop.first_ctrl_c <= _ONE_REQUEST_SECONDS
            return is_soon and (self.has_other_ranks or _stop.ignores_repeats)
        _stop.first_ctrl_c = time.monotonic()
        with contextlib.suppress(OSError):  # Not `logging`, whose stream this may have interrupted.
            os.write(2, b"tierkeep: saving a last step. Press Ctrl-C again to interrupt now\n")
        return True


class Listener:
    """Handles the `wanted` signals for one Checkpointer."""

    def __init__(self, session: Session, wanted: frozenset[int] | None) -> None:
        self._session = weakref.ref(session)
        self._changes = session.changes
        self._wanted = wanted
        #: Whether the wanted signals count as defaults, because `tierkeep run` has named them.
        self.are_defaults = False
        self._ctrl_c: Changes | None = None
        self._has_started = False
        self._has_other_ranks = session.world_size > 1

    def expect_ctrl_c(self) -> None:
        """For a loop whose data loaders start before `take_ctrl_c`."""
        if self._wanted is None:
            protect_workers(self._changes, frozenset({signal.SIGINT}))

    def take_ctrl_c(self) -> None:
        """Adds SIGINT to the default signals, unless the script handles or ignores it."""
        if self._ctrl_c is not None:
            return
        self._ctrl_c = changes = Changes()
        self._changes.make(changes, lambda: changes.undo)
        interrupts = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if (self._wanted is None or self.are_defaults) and interrupts and _is_main_thread():
            changes.make(changes.undo, functools.partial(self._install, signal.SIGINT))
            protect_workers(changes, frozenset({signal.SIGINT}))
        protect_workers(self._changes, self._wanted)  # The script may have imported torch since.

    def release_ctrl_c(self) -> None:
        """Lets Ctrl-C interrupt the script again."""
        changes, self._ctrl_c = self._ctrl_c, None
        if changes is not None:
            changes.undo()

    def start(self) -> None:
        """Installs the handlers, once."""
        if self._has_started or not self._changes.is_open:
            return
        unseen = []
        for number in _chosen(self._wanted):
            try:
                self._changes.make((_stop, number), functools.partial(self._install, number))
            except ValueError:  # This is not the main thread.
                unseen.append(signal.Signals(number).name)
        self._has_started = not unseen
        self.watch_for_dead_ranks()
        if unseen and not _stop.has_warned:
            _stop.has_warned = True
            logger.warning(
                "tierkeep cannot see %s in the thread %r, because only the main thread "
                "can install signal handlers: the job will not save before such a signal ends "
                "it. %s",
                ", ".join(sorted(unseen)),
                threading.current_thread().name,
                _ADVICE_FOR_RAY if _is_ray_worker() else _ADVICE,
            )

    def _install(self, number: int) -> Undo:
        handler: Any = signal.getsignal(number)
        if not isinstance(handler, _Handler):
            handler = _Handler(handler)
            signal.signal(number, handler)
        handler.pid = os.getpid()
        handler.is_listening = True
        handler.has_other_ranks = self._has_other_ranks
        return functools.partial(self._uninstall, number, handler)

    def watch_for_dead_ranks(self) -> None:
        """Call this again if our handler of SIGTERM was replaced and put back."""
        session = self._session()
        is_only_ours = is_ours(signal.SIGTERM) and is_free(signal.SIGTERM)
        if session is not None and self._has_other_ranks and is_only_ours:
            _stuck.watch(session)

    def _uninstall(self, number: int, handler: _Handler) -> None:
        handler.is_listening = False
        is_ctrl_c = number == signal.SIGINT and handler.before is signal.default_int_handler
        if is_ctrl_c:
            _stop.first_ctrl_c = 0.0
            if _stop.first_signal == number:
                forget()
        session = self._session()
        # A Checkpointer that did nothing else has installed the handler for another thread's loop.
        is_for_thread = session is not None and session.opened is None
        is_needed = is_for_thread or (_stop.requested and not is_ctrl_c)
        is_replaceable = handler.before is not None and signal.getsignal(number) is handler
        if is_replaceable and not is_needed:
            with contextlib.suppress(ValueError):  # This is not the main thread.
                signal.signal(number, handler.before)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_ray_worker() -> bool:
    """Whether the main thread belongs to Ray."""
    return "ray" in sys.modules and "RAY_RAYLET_PID" in os.environ


def _chosen(wanted: frozenset[int] | None) -> frozenset[int]:
    return defaults() if wanted is None else wanted


def defaults() -> frozenset[int]:
    """The default signals without those that the script handles."""
    # Under Slurm, `tierkeep run` ignores one only to protect launchers such as torchrun.
    for_launcher = _UNLESS_HANDLED & {_supervisor.plan().get("ignored_signal")}
    free = [*filter(is_free, _UNLESS_HANDLED), *filter(_is_ignored, for_launcher)]
    return frozenset({signal.SIGTERM, *free})


def is_ours(number: int) -> bool:
    """Whether the signal's handler is tierkeep's."""
    return isinstance(signal.getsignal(number), _Handler)


def is_free(number: int) -> bool:
    """Whether the signal would have its default action without tierkeep."""
    handler = signal.getsignal(number)
    if isinstance(handler, _Handler):
        return bool(handler.before == signal.SIG_DFL)
    return handler == signal.SIG_DFL and not _is_caught(number)


def _is_ignored(number: int) -> bool:
    handler = signal.getsignal(number)
    return bool((handler.before if isinstance(handler, _Handler) else handler) == signal.SIG_IGN)


def with_ignored() -> list[int] | None:
    """The default signals and those of them that are ignored; None if none is. A batch script
    ignores one to protect launchers such as torchrun, and their workers inherit that.
    """
    ignored = set(filter(_is_ignored, _UNLESS_HANDLED))
    return sorted(defaults() | ignored) if ignored else None


def _is_caught(number: int) -> bool:
    """Whether code outside Python handles the signal, as after `faulthandler.register`."""
    with contextlib.suppress(OSError, StopIteration, ValueError):
        lines = Path("/proc/self/status").read_text().splitlines()
        caught = next(line for line in lines if line.startswith("SigCgt:"))
        return bool(int(caught.split()[1], 16) >> (number - 1) & 1)
    return False


def _end(number: int) -> None:
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


_stop = _Stop()


def requested(listener: Listener) -> bool:
    """Whether this process was asked to stop. The first call starts `listener`."""
    listener.start()
    return _stop.requested


def is_requested() -> bool:
    """The same, without starting a listener."""
    return _stop.requested


def first_signal() -> int | None:
    """The signal that has asked this process to stop. Any other counts more than a Ctrl-C."""
    return _stop.first_signal if _stop.requested else None


def exit_with(code: int, number: int) -> NoReturn:
    """Raises `SystemExit`: here, and in the main thread, which the signal `number` wakes."""
    main = threading.main_thread().ident
    if not _is_main_thread() and main is not None:
        if is_ours(number):
            _stop.exit_code = code
        signal.pthread_kill(main, number)
    raise SystemExit(code)


def protect_workers(changes: Changes, wanted: frozenset[int] | None) -> None:
    """Lets data loaders survive the signals. They start before the first call of `requested`."""
    if torch_if_imported():
        from tierkeep._run import _loader_workers

        _loader_workers.protect(changes, _chosen(wanted))


def ignore_repeats() -> None:
    """No SIGTERM ends the process at once, because several launchers may pass on the same one."""
    _stop.ignores_repeats = True


def forget() -> None:
    """Forgets the signals so far, because the script has stopped for them and now trains again."""
    _stop.requested = False
    _stop.first_signal = None
    _stop.first_term = 0.0
    _stop.first_ctrl_c = 0.0


class LastStep:
    """Lets the loop of a process alone end after a step that is saved, whatever `every` is.

    A signal usually comes between two saves. The step that ends after it is saved and is the last
    one. If the signal comes after that step was looked at, the loop trains one more step.
    """

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        #: The loop asks whether to end. Without that it goes on after a signal.
        self._is_asked_for = False
        self._has_stepped = self._has_come = False

    def is_now(self, *, is_within_step: bool) -> bool:
        """Called for each call of `step`. Whether to save it as the last one: true once."""
        self._has_stepped = True
        if self._has_come or not self._is_asked_for or not requested(self._listener):
            return False
        self._has_come = not is_within_step
        return self._has_come

    def ends(self, asked: bool, is_saved: bool) -> bool:
        """Whether the loop ends now. `asked`: the signal has come. `is_saved`: so is the newest
        step. A loop that does not call `step` in each round ends at once.
        """
        waits = self._is_asked_for and self._has_stepped and not (self._has_come or is_saved)
        self._is_asked_for, self._has_stepped = True, False
        return asked and not waits
