"""Keeps the workers of data loaders alive when a job is asked to stop.

torchrun, Slurm and systemd signal every process of a job. A worker that dies makes PyTorch raise in
the training step, before that step is saved. PyTorch has no hook for all loaders, so this module
wraps the start of a `multiprocessing` process.

Invariants:
- From its first instruction on, a worker ignores the stop signals, except from its trainer.
- A worker ends with its trainer, so a job that does not handle the signal leaves no process.
- Other processes react to signals as they do without tierkeep. A fork server passes the workers'
  blocked signals on to all its children, so the wrapper that undoes this stays if one was used.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable
from multiprocessing.process import BaseProcess
from typing import Any

from tierkeep._base._changes import Changes, Undo
from tierkeep._base.settings._versions import expect_names
from tierkeep._tierkeep import ignore_signal_unless_from

#: By library, the module with the function that its workers run.
_WORKERS = {
    "torch": "torch.utils.data._utils.worker",
    "torchdata": "torchdata.stateful_dataloader.worker",
}
_LOOP = "_worker_loop"
_HANDLING = "torch.utils.data._utils.signal_handling"
_EFFECT = "a stop signal may end the workers of data loaders before the last step is saved"

_signals: set[int] = set()
_blocked_in_fork_server: set[int] = set()


def protect(changes: Changes, signals: frozenset[int]) -> None:
    """Makes the workers that start from now on survive `signals`."""
    if not signals:
        return
    expect_names("torch", sys.modules.get(_HANDLING), "_set_worker_signal_handlers", effect=_EFFECT)
    for library, module in _WORKERS.items():
        if library == "torch" or sys.modules.get(module) is not None:
            expect_names(library, sys.modules.get(module), _LOOP, effect=_EFFECT)
    _wrap_start(changes)
    for number in signals:
        changes.make((__name__, number), functools.partial(_add, number))


def _wrap_start(changes: Changes) -> None:
    changes.patch(BaseProcess, "start", lambda start: functools.partialmethod(_start, start))


def _add(number: int) -> Undo:
    _signals.add(number)
    return lambda: _signals.discard(number)


def _start(process: BaseProcess, start: Callable[[BaseProcess], None]) -> None:
    fields = vars(process)
    signals = set(_signals)
    is_protected = bool(signals) and _is_worker(fields.get("_target"))
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    try:
        if is_protected:
            fields["_target"] = functools.partial(_work, signals, fields["_target"])
            # The worker inherits this, and so does a fork server that is started for it.
            signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        elif _blocked_in_fork_server:
            fields["_tierkeep_signals"] = _UnblockWhenUnpickled(_blocked_in_fork_server - blocked)
        start(process)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        if is_protected and _uses_fork_server(process):
            _blocked_in_fork_server.update(signals)
            _wrap_start(Changes())  # Nothing undoes these.


def _is_worker(target: Any) -> bool:
    loops = (getattr(sys.modules.get(module), _LOOP, None) for module in _WORKERS.values())
    return target is not None and any(target is loop for loop in loops)


def _uses_fork_server(process: BaseProcess) -> bool:
    default = multiprocessing.get_start_method(allow_none=True)
    return (getattr(process, "_start_method", None) or default) == "forkserver"


class _UnblockWhenUnpickled:
    """Undoes what another process inherits from the workers' fork server."""

    def __init__(self, signals: set[int]) -> None:
        self._signals = signals

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_UNBLOCK, self._signals)


def _work(signals: Iterable[int], loop: Callable[..., None], /, *args: Any, **more: Any) -> None:
    trainer = multiprocessing.parent_process()
    assert trainer is not None and trainer.pid is not None
    # `loop` would install PyTorch's handlers over ours, so they are installed here.
    handling = sys.modules.get(_HANDLING)
    if install := getattr(handling, "_set_worker_signal_handlers", None):
        install()
        vars(handling)["_set_worker_signal_handlers"] = lambda: None
    for number in signals:
        ignore_signal_unless_from(number, trainer.pid)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
    threading.Thread(target=_end_with, args=[trainer], name="tierkeep-parent", daemon=True).start()
    loop(*args, **more)


def _end_with(trainer: BaseProcess) -> None:
    trainer.join()
    os._exit(1)
