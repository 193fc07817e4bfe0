"""Leaves out the batches that follow a rollback, as `rollback_to="500:skip=50"` asks.

They are read and dropped, so the data and all generators end where a plain script's would. The next
checkpoint has that position like any other, and records the request as carried out.
"""

from __future__ import annotations

from collections.abc import Callable

from tierkeep._base import _status
from tierkeep._state._types import MISSING
from tierkeep.errors import InvalidError


def check(steps: int, batches: int, left: int | None, end: str) -> None:
    """Raises unless one of the `left` batches remains. `end` says what ends with them."""
    if left is not None and batches >= left:
        raise InvalidError(
            f"cannot skip the {batches} batches of {steps} steps, because {end} after {left} "
            "batches, and one must remain: skip fewer steps"
        )


def drop(
    read: Callable[[], object],
    steps: int,
    batches: int,
    end: str,
    *,
    logs: bool,
    was_last: Callable[[], bool] = lambda: False,
) -> None:
    """`read` returns the next batch, or MISSING. `was_last`: no batch follows that one."""
    for done in range(batches):
        if read() is MISSING:
            check(steps, batches, done, end)
        if was_last():
            check(steps, batches, done + 1, end)
    if logs:
        _status.report(f"skipped the data of {steps} steps, which is {batches} batches")
