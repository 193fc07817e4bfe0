"""`LastStep`: a step that the script has passed to `step`, and that was not saved.

Such a script does not say which step is its last, so a clean close saves the newest one.

# Invariants

- The run resumes from that step only if `Witnesses` prove that the state is still that of the step,
  and no gradients wait for an update. Otherwise it is saved like the step in which a loop was left
  (`_left_step`).
- That check ends for good when it has taken too much of the job's time.
- It has the global random numbers of that step, whatever an evaluation has drawn since.
- The core reads only rank 0's tags, so that rank waits for the checks of the others. They wait for
  no rank, because one may have saved the step itself, and be waiting for their shards.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from tierkeep._base.settings._checks import numbers
from tierkeep._cluster.ranks.group import Group
from tierkeep._cluster.ranks.store import until
from tierkeep._run import _stop
from tierkeep._run._left_step import Left
from tierkeep._run._restorer import Restorer
from tierkeep._run._session import IDLE_SECONDS, Session
from tierkeep._state import _rng
from tierkeep._state._witnesses import Look, Witnesses

logger = logging.getLogger("tierkeep")

# The checks may take these seconds plus this share of the job's time. The seconds last for tens of
# thousands of steps of a small model. The share is enough for a model whose steps mainly compute.
_CHECK_SECONDS, _CHECK_SHARE = 10.0, 0.01
# The host does not see a device's time, so it assumes this speed.
_DEVICE_BYTES_A_SECOND = 4e11
# How often rank 0 asks whether a rank that it waits for is lost.
_LOSS_SECONDS = 2.0


class _Unsaved(NamedTuple):
    step: int
    to_save: Callable[[], Any]
    metrics: Mapping[str, float | None] | None
    watched: Any
    #: None if the step was not checked.
    look: Look | None
    updates: int
    rng: dict[str, Any]
    thread: int


class LastStep:
    """One rank's newest step, from the call that has not saved it until the next save."""

    def __init__(self, restorer: Restorer, session: Session) -> None:
        self._restorer, self._session = restorer, session
        self._witnesses = Witnesses()
        self._opened_at, self._spent_s = time.monotonic(), 0.0
        self._has_time = True
        self._unsaved: _Unsaved | None = None
        self._attempt: str | None = None
        #: They count the ranks that have closed, and those of them that have no changed step.
        self._closed: Group | None = None
        self._unchanged: Group | None = None

    def note(
        self, to_save: Callable[[], Any], metrics: Mapping[str, float | None] | None, watched: Any
    ) -> None:
        """`watched` has the parts of what `to_save` returns, beside modules and optimizers."""
        restorer, look = self._restorer, None
        if self._has_time:
            begun = time.monotonic()
            look = self._look(watched)
            now, device_bytes = time.monotonic(), look.sums.device_bytes if look else 0
            self._spent_s += now - begun + device_bytes / _DEVICE_BYTES_A_SECOND
            self._has_time = self._spent_s < _CHECK_SECONDS + _CHECK_SHARE * (now - self._opened_at)
        step, updates = restorer.newest_step, restorer.gradients.updates()
        rng, thread = _rng.imported_states(), threading.get_ident()
        self._unsaved = _Unsaved(step, to_save, metrics, watched, look, updates, rng, thread)
        if len(self._session.settings["savers"]) == self._session.world_size > 1:
            self._find_groups()

    def _find_groups(self) -> None:
        """A group keeps its store, even if the script ends the process group before it closes."""
        session = self._session
        if session.opened is not None and session.opened.attempt_name() != self._attempt:
            self._attempt = session.opened.attempt_name()
            self._closed, self._unchanged = session.group("closed"), session.group("unchanged")

    def agree(self, *, is_unchanged: bool) -> bool:
        """All ranks call this at a clean close, also without a pending step. Returns
        `is_unchanged`, but on rank 0 only if all ranks have reported that.
        """
        closed, unchanged, self._closed = self._closed, self._unchanged, None
        if closed is None or unchanged is None:
            return is_unchanged
        handle = self._session.handle
        if self._attempt != handle.attempt_name():
            return is_unchanged  # The script has restored since.
        if is_unchanged:
            unchanged.check_in()
        closed.check_in()
        if closed.rank != 0 or not is_unchanged or not self.is_pending():
            return is_unchanged
        with contextlib.suppress(RuntimeError):  # The store has ended.
            for _ in range(int(IDLE_SECONDS / _LOSS_SECONDS)):
                is_over = until(closed.have_all_checked_in, _LOSS_SECONDS, backoff=0.01)
                if is_over or _stop.is_requested() or handle.find_loss([]) is not None:
                    break
            return unchanged.have_all_checked_in()
        return False

    def _look(self, watched: Any) -> Look | None:
        gradients = self._restorer.gradients
        state = [watched, gradients.modules, gradients.optimizers]
        try:
            return self._witnesses.look(state, has_other_ranks=self._session.world_size > 1)
        except Exception:  # It ran the script's code, and the next save reports what is wrong.
            logger.debug("could not check the state of the newest step", exc_info=True)
            return None

    def forget(self) -> None:
        """After a save, or before a restore."""
        self._unsaved = None

    def is_pending(self) -> bool:
        unsaved, restorer = self._unsaved, self._restorer
        saved = restorer.saves.saved_step()
        return unsaved is not None and saved < unsaved.step == restorer.newest_step

    def is_between_steps(self) -> bool:
        """Whether the caller is the thread that trains, so that no step is under way."""
        return self._unsaved is not None and self._unsaved.thread == threading.get_ident()

    def is_checked(self) -> bool:
        """Whether `is_unchanged` can be true for the pending step."""
        return self._unsaved is not None and self._unsaved.look is not None

    def is_unchanged(self) -> bool:
        """Whether the state is proved to be that of the pending step."""
        unsaved = self._unsaved
        assert unsaved is not None
        if unsaved.look is None or self._restorer.gradients.updates() != unsaved.updates:
            return False
        now = self._look(unsaved.watched)
        return now is not None and unsaved.look.is_same(now)

    def random_numbers(self) -> AbstractContextManager[None]:
        """For the save of the pending step."""
        assert self._unsaved is not None
        return _rng.as_they_were(self._unsaved.rng)

    def take(self) -> Left:
        """The pending step with the state as it is now."""
        unsaved = self._unsaved
        assert unsaved is not None
        self.forget()
        return Left(unsaved.step, unsaved.to_save(), numbers(unsaved.metrics))
