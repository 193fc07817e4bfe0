"""Where a job begins, what it can do after a step, and how it exits. Pure functions."""

from __future__ import annotations

import enum
import signal
from collections.abc import Collection, Sequence


class Origin(enum.Enum):
    """Whose step a start resumes from."""

    FRESH = enum.auto()
    OURS = enum.auto()
    NATIVE = enum.auto()


def origin(
    ours: int | None,
    native: Sequence[int | None],
    is_native: bool = True,
    needs_native: bool = False,
    abandoned: Collection[int] = (),
) -> Origin:
    """Chooses between tierkeep's newest step and the framework's.

    Args:
        native: the newest native step that each rank sees. One that a rank lacks cannot be loaded.
        is_native: a native step with the number `ours` has the same state. Otherwise it may have
            other weights, such as the averaged ones of a final save, and wins.
        needs_native: other managers have parts of the state, and only at native steps.
        abandoned: the native steps that the run has gone back from, and that are still in place.
    """
    common = min(-1 if step is None else step for step in native)
    theirs = Origin.FRESH if common < 0 else Origin.NATIVE
    if not needs_native and any(step in abandoned for step in native):
        return Origin.FRESH if ours is None else Origin.OURS
    if ours is None:
        return theirs
    is_ours = is_native if ours == common else ours > common and not needs_native
    return Origin.OURS if is_ours else theirs


class Action(enum.Enum):
    """What an adapter does with the step that has just ended."""

    CONTINUE = enum.auto()
    SAVE = enum.auto()
    SAVE_AND_STOP = enum.auto()


def exit_code(received: int | None) -> int:
    """The exit code of a stopped job: 130 after Ctrl-C, and otherwise 143. `received` is None on a
    rank that stops because another one has got a signal.
    """
    return 128 + (signal.SIGINT if received == signal.SIGINT else signal.SIGTERM)
