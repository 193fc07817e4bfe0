"""Keeps the workers of data loaders alive when a job is asked to stop.

torchrun, Slurm and systemd signal every process of a job. A worker that dies makes PyTorch raise in
the training step, before that step is saved. PyTorch has no hook for all loaders, so this module
wraps the start of a `multiprocessing` process.

Invariants:
- From its first instruction on, a worker ignores the stop signals, except from its trainer.
- A worker ends with its trainer, so a job that does not handle the signal leaves no process.
- Other processes react to signals as they do without tierkeep.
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

from tierkeep._tierkeep import ignore_signal_unless_from

_signals: set[int] = set()


def protect(signals: frozenset[int]) -> None:
    """Makes the workers that start from now on survive `signals`."""
    if signals and not _signals:
        wrapped: Any = functools.partialmethod(_start, BaseProcess.start)
        BaseProcess.start = wrapped  # type: ignore[method-assign]
    _signals.update(signals)


def _start(process: BaseProcess, start: Callable[[BaseProcess], None]) -> None:
    fields = vars(process)
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    try:
        if _is_worker(fields.get("_target")):
            fields["_target"] = functools.partial(_work, set(_signals), fields["_target"])
            # The worker inherits this, and so does a fork server that is started for it.
            signal.pthread_sigmask(signal.SIG_BLOCK, _signals)
        elif "multiprocessing.forkserver" in sys.modules:
            fields["_tierkeep_signals"] = _UnblockWhenUnpickled(_signals - blocked)
        start(process)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _is_worker(target: Any) -> bool:
    is_loop = getattr(target, "__name__", None) == "_worker_loop"
    return is_loop and target.__module__.startswith(("torch.", "torchdata."))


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
    handling = sys.modules.get("torch.utils.data._utils.signal_handling")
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
