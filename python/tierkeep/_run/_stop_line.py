"""`StopLine`: ranks with a process group stop within two steps, and after the same one.

One key in the store has the line: the highest step that a rank may pass without asking. A rank that
reaches the line moves it. One that was asked to stop fixes it instead, and all ranks stop after
their first step beyond it. Both are conditional writes, so only one of them succeeds.

# Invariants

- No rank waits for another, and the ranks may be any number of steps apart.
- Fast steps and large jobs move the line further, so the requests take little of the time.
"""

from __future__ import annotations

import time

from tierkeep._cluster.ranks.store import NetworkStore, store_of

#: The time between two requests of a rank, if its steps are faster. It grows with the job.
_SECONDS_MIN, _SECONDS_PER_RANK, _SECONDS_MAX = 0.1, 0.002, 5.0
#: It limits the delay if steps suddenly get slower.
_STEPS_MAX = 32
_FIXED = "fixed "


class StopLine:
    """One rank's part in one attempt."""

    def __init__(self, attempt: str, rank: int, size: int) -> None:
        self.attempt, self._rank, self._size = attempt, rank, size
        self._seconds = min(max(size * _SECONDS_PER_RANK, _SECONDS_MIN), _SECONDS_MAX)
        self._text, self._line = "", -1
        # The step and the time of the last request.
        self._asked_at: tuple[int, float] | None = None
        self._is_usable = True

    def stops(self, step: int, *, is_asked: bool) -> bool | None:
        """Whether all ranks stop after `step`. None if they have no such store, or no longer."""
        while self._is_usable and not self._text.startswith(_FIXED):
            if step <= self._line and not is_asked:
                return False
            self._write(f"{_FIXED}{self._line}" if is_asked else str(step + self._ahead(step)))
        return step > self._line if self._is_usable else None

    def _ahead(self, step: int) -> int:
        now = time.monotonic()
        (before, since), self._asked_at = self._asked_at or (step, now), (step, now)
        steps = max(step - before, 0)
        return min(int(steps * self._seconds / max(now - since, self._seconds / 2)), _STEPS_MAX)

    def _write(self, text: str) -> None:
        store = store_of(self._rank, self._size)
        self._is_usable = False
        if isinstance(store, NetworkStore):
            try:
                self._text = store.replace(f"tierkeep/{self.attempt}/stop-line", self._text, text)
            except RuntimeError:  # The store has ended.
                return
            self._line, self._is_usable = int(self._text.removeprefix(_FIXED)), True
