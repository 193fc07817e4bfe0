"""Events of a handle, reported to `logging` and to callbacks by a Python thread.

Rust never calls Python to report an event: this thread asks for them. It holds neither the handle
nor the Checkpointer, so that both can be garbage-collected.
"""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from tierkeep._base import _status
from tierkeep._base._advice import Advisor
from tierkeep._tierkeep import Events, flush_log

logger = logging.getLogger("tierkeep")
atexit.register(flush_log)

_LEVELS = {"info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
#: These events are no warnings, but the user must see them without configuring `logging`.
_OF_STATUS = ("deleted", "not_freed", "other_ranks")

# The longest wait for one event. An event ends the wait at once.
_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Event:
    """Something that has happened in a run, such as a restore, a repair, or a failed or skipped
    save. To receive events, register a callback with `Checkpointer.on_event`.

    Attributes:
        severity: One of `"info"`, `"warning"` and `"error"`.
        kind: A stable identifier for the type of event, such as `"restored"`, `"repaired"` or
            `"save_failed"`.
        text: The message that describes the event.
        step: The step of the checkpoint that the event is about, or None.
        rank: The rank that reports the event.
    """

    severity: Literal["info", "warning", "error"]
    kind: str
    text: str
    step: int | None
    rank: int


Callback = Callable[[Event], object]


def dispatch(
    events: Events, callbacks: list[Callback], advisor: Advisor, rank: int, world_size: int
) -> None:
    """The work of the thread. It reports the events of one handle until that is closed, also to
    callbacks that are added later.
    """
    prefix = f"rank {rank}: " if world_size > 1 else ""
    while True:
        try:
            row = events.next(_SECONDS)
        except StopIteration:
            return
        if row is not None:
            severity, kind, text, step, go_back = row
            if go_back is not None:
                text = f"{text} {advisor.go_back(go_back)}"
            # A tier that keeps failing for the same reason is an error only the first time.
            is_repeated = severity == "info" and kind.endswith("_failed")
            level = logging.DEBUG if is_repeated else _LEVELS[severity]
            logger.log(level, "%s%s", prefix, text, extra={"kind": kind, "step": step})
            if kind in _OF_STATUS and not logger.isEnabledFor(level):
                _status.report(text)
            _call(callbacks, Event(severity, kind, text, step, rank))


def _call(callbacks: list[Callback], event: Event) -> None:
    for callback in list(callbacks):
        try:
            callback(event)
        except Exception:
            logger.exception("a callback of on_event failed")
