"""The errors that tierkeep raises. Each is a `TierkeepError`, and also a built-in
exception that fits, so that `except FileNotFoundError` works. All can be pickled, because
errors travel between ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

__all__ = [
    "BugError",
    "CheckpointNotFoundError",
    "CorruptError",
    "DeadlineError",
    "FencedError",
    "InvalidError",
    "MismatchError",
    "TierkeepError",
    "UnavailableError",
]


class TierkeepError(Exception):
    """The base class of tierkeep's exceptions."""


class CheckpointNotFoundError(TierkeepError, FileNotFoundError):
    """The run, step or tensor that you asked for does not exist."""


class CorruptError(TierkeepError, OSError):
    """The data is damaged: none of its copies, in any tier, matches its checksums."""


class FencedError(TierkeepError, PermissionError):
    """Another process has taken over this run, for example because the job was launched again while
    this process was still running. The process that gets this error can no longer save, so you
    should stop it.
    """


class InvalidError(TierkeepError, ValueError):
    """An argument, the state or the order of calls is wrong. The message explains how to fix it."""


class MismatchError(InvalidError):
    """The checkpoint does not match the state that you want to restore it into. Your state is left
    unchanged.

    The attribute `differences` is a list with one sentence for each name, shape or dtype that
    differs.
    """

    def __init__(self, message: str = "", differences: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.differences: list[str] = list(differences)

    def __reduce__(self) -> tuple[type[MismatchError], tuple[str, list[str]]]:
        return type(self), (str(self), self.differences)


class UnavailableError(TierkeepError, OSError):
    """A tier of storage, such as the bucket or another node, cannot be reached, or a save has
    failed. The same call may succeed later.
    """


class DeadlineError(UnavailableError, TimeoutError):
    """A call that waits, such as `Save.wait` or `Checkpointer.close`, has timed out. If it was
    waiting for other ranks, the message names the ones that were missing.
    """


class BugError(TierkeepError, RuntimeError):
    """You have run into a bug in tierkeep. Please report it."""
