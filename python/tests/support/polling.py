"""How tests wait for something that has no event of its own.

`until_idle` is for the background work of a Checkpointer in this process. `until` is for other
processes, for work that a timer starts, and for work that the test has stalled.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from tierkeep import Checkpointer

T = TypeVar("T")

#: In seconds. The limit is only for tests that would hang.
_LIMIT = 90


class TimedOutError(AssertionError):
    """`until` has reached its limit."""


def until(
    condition: Callable[[], T | None],
    what: str | Callable[[], str] = "the condition",
    within: float = _LIMIT,
    pause: float = 0.05,
) -> T:
    """Returns the first true result of `condition`, or fails after `within` seconds.

    If `what` is a function, it is called only for that failure, and can add logs to the message.
    """
    end = time.monotonic() + within
    while not (result := condition()):
        if time.monotonic() >= end:
            text = what if isinstance(what, str) else what()
            raise TimedOutError(f"waited {within:.0f} s in vain for: {text}")
        time.sleep(pause)
    return result


def until_idle(*ranks: Checkpointer, within: float = _LIMIT) -> None:
    """Returns when the copies, deletions, slot preparations, events and log records of `ranks` are
    done. Include rank 0, because it deletes for all.

    Raises:
        DeadlineError: names what a rank is still busy with after `within` seconds.
        InvalidError: a rank has an agent.
    """
    # Some labs use `until` without tierkeep, or with an old release.
    from tierkeep import DeadlineError
    from tierkeep._job.parts import parts_of

    for ckpt in ranks:
        handle = parts_of(ckpt).session.opened
        if handle is not None and (busy := handle.wait_until_idle(within)) is not None:
            raise DeadlineError(f"rank {ckpt.rank} is not idle after {within} s: {busy}")
