"""Reports once if a job loses much time to the default schedule, which saves every step."""

from __future__ import annotations

from tierkeep._base import _status

_SHARE_MAX = 0.05
#: A smaller loss is not worth a line, whatever its share is.
_SECONDS_MIN = 3.0
#: The first saves allocate the slots, and say nothing about the later ones.
_FIRST_SAVES = 3
#: Reading the stall has a cost, and one slow save is no habit.
_SAVES_A_LOOK = 10


class DefaultCost:
    """Follows the scheduled saves of the first saving rank."""

    def __init__(self) -> None:
        self._saves = 0
        #: The time and the sum of the stalls after the first saves.
        self._first: tuple[float, float] | None = None
        self._has_reported = False

    def wants_look(self) -> bool:
        """Called after each save."""
        self._saves += 1
        return not self._has_reported and self._saves % _SAVES_A_LOOK == _FIRST_SAVES

    def look(self, now: float, stall_seconds: float) -> None:
        if self._first is None:
            self._first = (now, stall_seconds)
            return
        elapsed = now - self._first[0]
        lost = stall_seconds - self._first[1]
        if lost >= _SECONDS_MIN and lost > _SHARE_MAX * elapsed:
            self._has_reported = True
            _status.report(
                f"this job spends {100 * lost / elapsed:.0f} % of its time in saves, because it "
                'saves after every step by default. Pass every="auto", or a number of steps, or '
                "set TIERKEEP_EVERY"
            )
