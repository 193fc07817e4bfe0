"""`RunView`: what a process can ask about a run without owning one of its ranks.

Its public methods work beside a live job. They take no lock and create no file (for the one
exception, see `Session.reader`).
"""

from __future__ import annotations

from typing import Any

from tierkeep._events import Callback
from tierkeep._facts import StepInfo, newest
from tierkeep._run._session import Session
from tierkeep._settings._ranks import Ranks
from tierkeep._tierkeep import Handle


class RunView:
    """The part of `Checkpointer` that only looks at a run."""

    def __init__(self, session: Session, ranks: Ranks) -> None:
        self._session, self._ranks = session, ranks

    @property
    def rank(self) -> int:
        """The rank of this process."""
        return self._ranks.rank

    @property
    def world_size(self) -> int:
        """How many processes the job has."""
        return self._ranks.world_size

    @property
    def settings(self) -> dict[str, Any]:
        """The effective settings, including defaults and environment variables."""
        return self._session.settings

    @property
    def _handle(self) -> Handle:
        """The handle on the rank. The first use takes the rank."""
        return self._session.handle

    @property
    def _closed(self) -> bool:
        return self._session.closed

    def counters(self) -> dict[str, float]:
        """Returns counts of saves, bytes, seconds and failures since the first restore or save."""
        return self._session.counters()

    def steps(self) -> list[StepInfo]:
        """Lists the checkpoints in all tiers, oldest first, including incomplete ones."""
        return [StepInfo(**row) for row in self._session.reader().steps()]

    def _complete(self) -> list[StepInfo]:
        return [info for info in self.steps() if info.complete and info.in_lineage]

    def latest_step(self) -> int | None:
        """Returns the step that `restore` would load now, or None if there is none."""
        return newest(self.steps())

    def on_event(self, callback: Callback) -> Callback:
        """Calls `callback` with each `Event`, on a background thread. Usable as a decorator."""
        self._session.callbacks.append(callback)
        return callback
