"""`Agreement`: all ranks enter a scheduled save or none does, also during an outage.

The core's ranks agree through the run's folder or their agents, and a rank that reaches neither
decides by itself. But a save may wait for all ranks: in `StoreOnce`, in a framework's barrier, or
in a `state_dict` that gathers. So the store of the process group has the last word. The same holds
for a stop, which a save follows. A caller that can save any step need not wait for the core's
decision about a stop (`_stop_line`).

# Invariants

- The first answer in the store counts, so no rank waits for another.
- A rank posts an answer only if its own is yes, or may differ from that of the others.
- Without a store, each rank keeps its own answer. Such ranks have no collective to wait in.
"""

from __future__ import annotations

import logging

from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._run._session import Session
from tierkeep._run._stop_line import StopLine

logger = logging.getLogger("tierkeep")


class Agreement:
    """One rank's part. `own` is the core's answer, and `is_unsure` means that other ranks may have
    got another one.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._entries = SharedEntries(session.rank, session.world_size)
        # The attempt in which the ranks have agreed to stop.
        self._stopped_attempt: str | None = None
        self._line: StopLine | None = None
        #: Whether the store has answered no since the last save. The step that the core has chosen
        #: for a stop may then be unsaved, or past.
        self.has_declined = False

    def saves(self, step: int, own: bool, *, is_unsure: bool) -> bool:
        """Whether all ranks save `step`."""
        return (own or is_unsure) and self._first_answer(f"saves-{step}", own)

    def stops(self, step: int, own: bool, *, is_unsure: bool, is_ready: bool = True) -> bool:
        """Whether all ranks stop after `step`, or have agreed on an earlier one. Unless `is_ready`,
        this rank proposes to stop later.
        """
        if not own and not is_unsure and self._stopped_attempt is None:
            return False
        handle = self._session.handle
        attempt = handle.attempt_name()
        if attempt is None:
            return own
        if attempt != self._stopped_attempt:
            if not (own or is_unsure) or not self._first_answer(f"stops-{step}", own and is_ready):
                return False
            self._stopped_attempt = attempt
            if not own:
                handle.end_with(step)
        return True

    def stops_at_once(self, step: int, *, is_asked: bool) -> bool | None:
        """As `stops`, within two steps. None if only the core can decide."""
        session = self._session
        if session.world_size == 1 or (attempt := session.handle.attempt_name()) is None:
            return None
        if self._line is None or self._line.attempt != attempt:
            self._line = StopLine(attempt, session.rank, session.world_size)
        stops = self._line.stops(step, is_asked=is_asked)
        if stops and attempt != self._stopped_attempt:
            self._stopped_attempt = attempt
            session.handle.end_with(step)
            logger.info("the job was asked to stop: it ends after step %d", step)
        return stops

    def _first_answer(self, question: str, own: bool) -> bool:
        session = self._session
        if session.world_size == 1 or not self._entries.exists():
            return own
        if session.handle.attempt_name() is None:
            return own
        is_yes = self._post(self._key(question), own)
        self.has_declined |= not is_yes
        return is_yes

    def _key(self, question: str) -> str:
        return f"tierkeep/{self._session.handle.attempt_name()}/{question}"

    def _post(self, key: str, own: bool) -> bool:
        proposal = f"{'yes' if own else 'no'} from {self._session.rank}"
        return self._entries.post(key, proposal).startswith("yes")
