"""`Skips`: a wait for a checkpoint ends if another rank has skipped its step.

During an outage a rank skips a save by itself. The core reports that only at the rank's next save
or `close`, because the script may still repeat the save. The rank may never get there if it needs a
waiting rank for its next collective. So it also reports the skip in the store of the process group,
which does not depend on the tier that is away.

# Invariants

- A report only ends waits. The step stays open, and is complete if the rank saves it again.
- A repeated save is never skipped. So a rank that repeats a save expects the same of the others,
  and ignores their reports.
- The store is used only after a skip, and by waits that have lacked a shard for half a second.
- Only background threads use the store, because the outage may have cut its host off too.
- Without a store, ranks have no collective to wait in, and rely on the core's report.
"""

from __future__ import annotations

import functools
import time

from tierkeep._cluster.ranks.entries import Requests, SharedEntries
from tierkeep._run._session import Session
from tierkeep._tierkeep import Save

#: How long a report must last, because a script may repeat a save as soon as it sees the skip.
_RETRY_SECONDS = 2.0


class Watch:
    """Looks for the report about one step, while a wait lacks the shards of other ranks."""

    def __init__(self, key: str, entries: SharedEntries) -> None:
        self.key = key
        self.is_on = True
        #: Whether it has ended a wait.
        self.has_found = False
        self._entries = entries
        self._seen_at: float | None = None
        self._report: str | None = None
        self._reads = Requests()

    def why_skipped(self) -> str | None:
        """The reason for the wait's error, or None if the wait continues."""
        if not self.is_on:
            return None
        if self._reads.are_done():
            self._reads.add(self._read)
        report = self._report
        if report is None:
            self._seen_at = None
            return None
        if self._seen_at is None:
            self._seen_at = time.monotonic()
        if time.monotonic() - self._seen_at < _RETRY_SECONDS:
            return None
        self.has_found = True
        return f'{report}. Call save() for this step on all ranks, or pass busy="wait"'

    def _read(self) -> None:
        try:
            self._report = self._entries.read(self.key)
        except RuntimeError:  # The store may have ended with rank 0.
            self.is_on = False


class Skips:
    """One rank's part."""

    def __init__(self, session: Session) -> None:
        self._session = session
        # Only their thread changes the entries.
        self._requests = Requests()
        self._entries = SharedEntries(session.rank, session.world_size)
        # That of the newest save that could be skipped.
        self._watch: Watch | None = None

    def before_save(self, step: int) -> None:
        """If this repeats a save, withdraws this rank's report and ignores those of others."""
        watch = self._watch
        if watch is None or watch.key != self._key(step):
            return
        watch.is_on = False
        self._requests.add(functools.partial(self._entries.withdraw, watch.key))

    def after_save(self, save: Save, *, may_skip: bool) -> Watch | None:
        """Reports a skip of `save`. Otherwise returns what its waits use to notice one."""
        session = self._session
        if not may_skip or session.world_size == 1:
            return None
        key = self._key(save.step)
        if self._watch is not None and self._watch.key == key:
            return None
        self._watch = Watch(key, self._entries)
        now = save.progress()
        if now.skipped:
            text = f"rank {session.rank} has skipped it ({now.skipped})"
            self._requests.add(functools.partial(self._entries.post, key, text))
        if now.skipped or now.error:
            return None
        session.handle.watch_skips(save, self._watch.why_skipped)
        return self._watch

    def _key(self, step: int) -> str:
        return f"tierkeep/{self._session.handle.attempt_name()}/skipped-{step}"
