"""Lets SIGTERM end a rank that waits for a dead one.

Our handler turns SIGTERM into a request to save and stop. But if the job has lost a rank, the
others wait in a collective that never ends, and no further step can be saved. A launcher would
then wait for its whole grace period before it restarts the job. Python runs no handler while the
main thread is in native code, so a thread does the work here.

# Invariants

- The thread sleeps until a SIGTERM, and acts only on evidence (`core/src/session/local/loss.rs`).
  So a slow step in a healthy job still gets its last save.
- It does only what SIGTERM would have done without tierkeep. A script's own handler turns it off.
- It never cuts `close` short. If nobody will restart the job or store its newest step, it waits
  for the job's own agent to do that.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
import weakref
from pathlib import Path

from tierkeep._cluster.ranks.store import until
from tierkeep._run._session import SUSPECTS, Session
from tierkeep._tierkeep import end_by_signal, report_sigterm

#: The ranks of a job together check about so many locks a second, at most.
_LOCKS_PER_SECOND = 10_000
_PAUSE_MIN = 0.02
#: A save may be the last one that the dead rank had finished.
_SAVE_SECONDS = 5.0
_STORE_SECONDS = 120.0

_sessions: weakref.WeakSet[Session] = weakref.WeakSet()
#: The process whose thread reads the pipe, and the end to write to.
_pipe: tuple[int, int] | None = None


def watch(session: Session) -> None:
    """Call this whenever our handler of SIGTERM has been installed in place of the default."""
    global _pipe
    _sessions.add(session)
    if _pipe is None or _pipe[0] != os.getpid():
        read_end, write_end = os.pipe()
        os.set_blocking(write_end, False)
        _pipe = (os.getpid(), write_end)
        threading.Thread(target=_run, args=[read_end], name="tierkeep-stuck", daemon=True).start()
    report_sigterm(_pipe[1])


def _run(pipe: int) -> None:
    while os.read(pipe, 64):
        while (pause := _look()) is not None:
            time.sleep(pause)


def _look() -> float | None:
    """Returns the pause until the next look, or None if no Checkpointer is open."""
    sessions = [session for session in list(_sessions) if session.is_usable]
    for session in sessions:
        if (loss := _find_loss(session)) is not None:
            _end(session, loss)
    if not sessions:
        return None
    return max(_PAUSE_MIN, sessions[0].world_size * SUSPECTS / _LOCKS_PER_SECOND)


def _find_loss(session: Session) -> str | None:
    return None if session.opened is None or session.is_closing else session.find_loss()


def _end(session: Session, loss: str) -> None:
    until(lambda: not session.is_saving, _SAVE_SECONDS)
    agent_dir = session.nodes.agent_dir
    if agent_dir is not None and not session.may_leave_copies:
        _report(session, f"the job has lost {loss}: storing its newest step before SIGTERM ends it")
        request = Path(agent_dir, "store")  # See node-agent/src/service/job.rs.
        with contextlib.suppress(OSError):
            request.touch()
            until(lambda: not request.exists(), _STORE_SECONDS)
    if not session.is_closing:
        _report(
            session, f"exiting for SIGTERM without a last save, because the job has lost {loss}"
        )
        end_by_signal(signal.SIGTERM)


def _report(session: Session, text: str) -> None:
    """The stuck thread may hold the lock of `logging` or of `sys.stderr`."""
    with contextlib.suppress(OSError):
        os.write(2, f"tierkeep: rank {session.rank}: {text}\n".encode())
