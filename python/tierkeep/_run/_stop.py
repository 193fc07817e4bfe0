"""Notes the signals that ask a job to stop, until the training loop asks for them.

`requested` installs the handlers at its first call. So in a script that never asks, each signal
does what it always did. This module only knows the signals of this process. The core decides at
which step several ranks stop.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FrameType
from typing import Any

from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# A launcher may pass on a signal that was sent to its whole process group. Two signals within
# this time are one request.
_ONE_REQUEST_SECONDS = 1.0

# Slurm (`--signal=USR1@300`) and submitit send one of these before the end of a job. Without a
# handler it ends the process. A handler that the script has set means something else, and stays.
_UNLESS_HANDLED = frozenset({signal.SIGUSR1, signal.SIGUSR2})

_NEVER = frozenset({signal.SIGKILL, signal.SIGSTOP})

_ADVICE = "Call stop_requested() of any Checkpointer once on the main thread first"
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
    def __init__(self) -> None:
        self.requested = False
        self._pid = 0
        #: Maps each signal that is handled here to its previous handler.
        self._before: dict[int, Any] = {}
        #: The signals that `install` has looked at, whether they are handled here or not.
        self._seen: set[int] = set()
        self.first_term = 0.0
        self.ignores_repeats = False
        self._has_warned = False

    def install(self, wanted: frozenset[int] | None) -> None:
        numbers = _UNLESS_HANDLED | {signal.SIGTERM} if wanted is None else wanted
        if numbers <= self._seen:
            return
        if threading.current_thread() is not threading.main_thread():
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "stop_requested() cannot see %s in the thread %r, because only the main thread "
                    "can install signal handlers: the job will not save before such a signal ends "
                    "it. %s",
                    ", ".join(sorted(signal.Signals(one).name for one in numbers - self._seen)),
                    threading.current_thread().name,
                    _ADVICE_FOR_RAY if _is_ray_worker() else _ADVICE,
                )
            return
        self._pid = os.getpid()
        for number in _chosen(wanted) - self._seen:
            self._before[number] = signal.signal(number, self._handle)
        self._seen |= numbers

    def _handle(self, number: int, frame: FrameType | None) -> None:
        before = self._before[number]
        if callable(before):
            before(number, frame)
        if os.getpid() != self._pid:
            # A forked child has inherited the handler but not the training loop. A data
            # loader's worker goes on, because Slurm sends the signal to the whole job step, and
            # the training must react.
            if before == signal.SIG_DFL and number not in _UNLESS_HANDLED:
                _end(number)
            return
        self.requested = True
        if number != signal.SIGTERM or self.ignores_repeats:
            return
        now = time.monotonic()
        if not self.first_term:
            self.first_term = now
        elif now - self.first_term > _ONE_REQUEST_SECONDS:
            # A second SIGTERM ends the process at once.
            _end(number)


def _is_ray_worker() -> bool:
    """Whether the main thread belongs to Ray."""
    return "ray" in sys.modules and "RAY_RAYLET_PID" in os.environ


def _chosen(wanted: frozenset[int] | None) -> frozenset[int]:
    """`wanted`, or the default signals without those that the script handles."""
    if wanted is not None:
        return wanted
    unset = (number for number in _UNLESS_HANDLED if signal.getsignal(number) == signal.SIG_DFL)
    return frozenset({signal.SIGTERM, *(number for number in unset if not _is_caught(number))})


def with_ignored() -> list[int] | None:
    """The default signals and those of them that are ignored; None if none is. A batch script
    ignores one to protect launchers such as torchrun, and their workers inherit that.
    """
    ignored = {number for number in _UNLESS_HANDLED if signal.getsignal(number) == signal.SIG_IGN}
    return sorted(_chosen(None) | ignored) if ignored else None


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


def requested(wanted: frozenset[int] | None) -> bool:
    """Whether this process has received one of the `wanted` signals."""
    _stop.install(wanted)
    return _stop.requested


def protect_workers(wanted: frozenset[int] | None) -> None:
    """Lets data loaders survive the signals. They start before the first call of `requested`."""
    if "torch" in sys.modules:
        from tierkeep._run import _loader_workers

        _loader_workers.protect(_chosen(wanted))


def ignore_repeats() -> None:
    """No SIGTERM ends the process at once, because several launchers may pass on the same one."""
    _stop.ignores_repeats = True


def forget() -> None:
    """Forgets the signals so far, because the script has stopped for them and now trains again."""
    _stop.requested, _stop.first_term = False, 0.0


class LastStep:
    """Lets the loop of a process alone end after a step that is saved, whatever `every` is.

    A signal usually comes between two saves. The step that ends after it is saved and is the last
    one. If the signal comes after that step was looked at, or gradients wait for the optimizer,
    the loop goes on to the next step that can be saved.
    """

    def __init__(self, wanted: frozenset[int] | None) -> None:
        self._wanted = wanted
        #: The loop asks whether to end. Without that it goes on after a signal.
        self._is_asked_for = False
        self._has_stepped = self._has_come = False

    def is_now(self, has_gradients: Callable[[], bool]) -> bool:
        """Called after each step. Whether to save it as the last one: true once. Never true while
        `has_gradients`, because a checkpoint has no gradients.
        """
        self._has_stepped = True
        if self._has_come or not self._is_asked_for or not requested(self._wanted):
            return False
        self._has_come = not has_gradients()
        return self._has_come

    def ends(self, asked: bool, is_saved: bool) -> bool:
        """Whether the loop ends now. `asked`: the signal has come. `is_saved`: so is the newest
        step. A loop that does not call `step` in each round ends at once.
        """
        waits = self._is_asked_for and self._has_stepped and not (self._has_come or is_saved)
        self._is_asked_for, self._has_stepped = True, False
        return asked and not waits
