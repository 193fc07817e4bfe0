"""A pytest plugin that adds each test's CPU time to the JUnit report, for `scripts/reports.py`.

The time includes the test's fixtures and all processes below this one, also those that a fork
server has started. The first test that needs a shared fixture or a fork server pays for it. A
process whose parent has died is not counted.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

_TICKS = os.sysconf("SC_CLK_TCK")
_AT_START = pytest.StashKey[float]()


def descendants(pid: int) -> Iterator[int]:
    """The processes below `pid`, including those that have ended and were not waited for."""
    children = []
    with contextlib.suppress(OSError):  # It has ended meanwhile.
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    for child in map(int, children):
        yield child
        yield from descendants(child)


def cpu_seconds() -> float:
    """What this process and those below it have used so far."""
    ticks = 0
    for pid in (os.getpid(), *descendants(os.getpid())):
        with contextlib.suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            # User and system time, of the process and of the children that it has waited for.
            ticks += sum(map(int, fields[11:15]))
    return ticks / _TICKS


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_AT_START] = cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        now = cpu_seconds()
        used = now - item.stash.get(_AT_START, now)
        item.user_properties.append(("cpu_seconds", f"{max(used, 0):.2f}"))
