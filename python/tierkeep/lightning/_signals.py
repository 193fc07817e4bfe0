"""Shares the signals between the callback and Lightning."""

from __future__ import annotations

import signal
import threading
from collections.abc import Collection
from typing import Any

from tierkeep._checkpointer import Checkpointer
from tierkeep._run import _stop


def listen(trainer: Any, ckpt: Checkpointer, named: Collection[int]) -> Any:
    """Installs our handlers before Lightning installs its own. Lightning keeps the signal on which
    it requeues a Slurm job, unless the script has `named` it in `stop_signals`.

    Returns the handler of SIGTERM that must replace Lightning's, which exits without a save.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    requeue = _requeue_signal(trainer)
    ckpt.stop_requested()
    if requeue is not None and requeue not in named:
        signal.signal(requeue, signal.SIG_DFL)
        if requeue == signal.SIGTERM:
            return None
    return signal.getsignal(signal.SIGTERM)


def _requeue_signal(trainer: Any) -> int | None:
    """Lightning takes it only if it is neither handled nor ignored."""
    environment = trainer._accelerator_connector.cluster_environment
    if not getattr(environment, "auto_requeue", False):
        return None
    number: int = environment.requeue_signal
    return number if _stop.is_free(number) else None
