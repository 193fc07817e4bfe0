"""A pytest plugin that fails a test which leaves a process running or a Checkpointer open.

Either would go on writing files and logs during later tests. So the plugin also ends them.
Fixtures with a wider scope than one test are set up earlier, and may keep theirs. A test that uses
a fixture of its module may also replace that fixture's processes, as when it restarts an agent.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import processes
import pytest
from costs import descendants
from polling import TimedOutError, until

from tierkeep._run import _atexit

#: A process that the test has just killed, or whose pipe it has closed, needs a moment to end.
_GRACE_SECONDS = 10
#: Python starts this helper once, and keeps it for the life of the interpreter.
_SHARED_HELPER = "multiprocessing.resource_tracker"
_module_fixtures: set[tuple[Path, str]] = set()


def _running() -> dict[int, str]:
    """The command line of each process below this one, except for shared servers."""
    found = {}
    for pid in set(descendants(os.getpid())) - processes.SERVER_PIDS:
        with contextlib.suppress(OSError):  # It has ended meanwhile.
            command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
            has_ended = b"\nState:\tZ" in Path(f"/proc/{pid}/status").read_bytes()
            if not has_ended and _SHARED_HELPER not in command:
                found[pid] = command
    return found


class _Watch:
    """Finds what was started or opened after its creation."""

    def __init__(self) -> None:
        self.ignores_processes = False
        self._pids = set(descendants(os.getpid()))
        self._checkpointers = weakref.WeakSet(_atexit._open)

    def processes(self) -> dict[int, str]:
        if self.ignores_processes:
            return {}
        return {pid: command for pid, command in _running().items() if pid not in self._pids}

    def checkpointers(self) -> list[Any]:
        new = [ckpt for ckpt in list(_atexit._open) if ckpt not in self._checkpointers]
        return [it for it in new if it._session.is_usable and it._session.opened is not None]


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> None:
    if fixturedef.scope == "module":
        _module_fixtures.add((request.path, fixturedef.argname))


@pytest.fixture(autouse=True)
def no_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    watch = _Watch()
    yield
    used = {(request.path, name) for name in request.fixturenames}
    watch.ignores_processes = bool(used & _module_fixtures)
    if not watch.processes() and not watch.checkpointers():
        return
    gc.collect()  # This ends the workers of a data loader that only a cycle refers to.
    leaks = []
    for ckpt in watch.checkpointers():
        leaks.append(f"an open Checkpointer of {ckpt.settings['destination']}")
        ckpt._closer.abort()
    with contextlib.suppress(TimedOutError):
        until(lambda: not watch.processes(), within=_GRACE_SECONDS, pause=0.02)
    for pid, command in watch.processes().items():
        leaks.append(f"process {pid}: {command[:200]}")
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert not leaks, "the test has left behind:\n" + "\n".join(leaks)
