"""Shows `tierkeep run --hang-after` that this rank is training (`node-agent/src/run/hang.rs`).

# Invariants

- The command watches a process only from the end of its first step until its Checkpointers close.
- While any rank of the job waits for tierkeep, as for a slow tier, all ranks count as training. The
  waiting rank tells those on other nodes through the store of the process group.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import itertools
import os
import signal
import threading
from pathlib import Path

from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._run import _supervisor
from tierkeep._tierkeep import slices_waited

#: How often the thread looks for waits within the command's limit.
_LOOKS = 5
_LINE_BYTES = 80

#: By process, the heartbeat that its Checkpointers share.
_running: dict[int, Heartbeat] = {}


def is_wanted() -> bool:
    return _supervisor.plan().get("hang_after_s") is not None and _supervisor.reports() is not None


def join(rank: int, world_size: int, attempt: str | None) -> Heartbeat:
    """`attempt` is the same on all ranks. Each call needs a call of `leave`."""
    if os.getpid() not in _running:
        reports = Path(_supervisor.plan()["reports"])
        _running[os.getpid()] = Heartbeat(reports, rank, SharedEntries(rank, world_size), attempt)
    heartbeat = _running[os.getpid()]
    heartbeat.users += 1
    return heartbeat


class Heartbeat:
    """The file that this process rewrites. Its lock ends with the process."""

    def __init__(
        self, reports: Path, rank: int, entries: SharedEntries, attempt: str | None
    ) -> None:
        self.users = 0
        self._rank = rank
        self._beats = itertools.count()
        self._has_ended = threading.Event()
        self._file = (reports / f"steps-{os.getpid()}").open("wb", buffering=0)
        self._stacks = (reports / f"stacks-{os.getpid()}").open("w")
        faulthandler.register(signal.SIGURG, self._stacks, all_threads=True)
        fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        arguments = (entries, f"tierkeep/{attempt}/waiting", _supervisor.plan()["hang_after_s"])
        threading.Thread(
            target=self._excuse_waits, args=arguments, name="tierkeep-heartbeat", daemon=True
        ).start()

    def beat(self) -> None:
        line = f"rank {self._rank}, beat {next(self._beats)}".ljust(_LINE_BYTES)
        with contextlib.suppress(OSError, ValueError):  # Another thread may have closed the file.
            os.pwrite(self._file.fileno(), line.encode(), 0)

    def leave(self) -> None:
        self.users -= 1
        if self.users == 0:
            del _running[os.getpid()]
            self._has_ended.set()
            faulthandler.unregister(signal.SIGURG)
            self._stacks.close()
            self._file.close()

    def _excuse_waits(self, entries: SharedEntries, key: str, limit_s: float) -> None:
        """A waiting rank posts the next of a series of entries, which each rank follows."""
        number = 0
        slices = slices_waited()
        while not self._has_ended.wait(limit_s / _LOOKS):
            before, slices = slices, slices_waited()
            if slices != before:
                self.beat()
                entries.post(f"{key}-{number}", f"rank {self._rank}")
            with contextlib.suppress(RuntimeError):  # The store has ended with rank 0.
                while entries.read(f"{key}-{number}") is not None:
                    number += 1
                    self.beat()
