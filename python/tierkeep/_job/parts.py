"""`Parts`: the objects behind a `Checkpointer`. No integration may import this module."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from tierkeep._run._closer import Closer
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Saver
from tierkeep._run._schedule import Schedule
from tierkeep._run._session import Session


class Parts(NamedTuple):
    """They work only while their Checkpointer is alive."""

    session: Session
    restorer: Restorer
    schedule: Schedule
    saver: Saver
    closer: Closer


class HasParts(Protocol):
    """A `Checkpointer`, or the `Job` on top of one."""

    _parts: Parts


def parts_of(owner: HasParts) -> Parts:
    """This is a function to keep the parts out of the public API."""
    return owner._parts  # noqa: SLF001
