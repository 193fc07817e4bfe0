"""`SecondSaves`: replaces the newest checkpoint if the script saves its step with another state.

A checkpoint never changes, so a new attempt saves the step again. The core compares the two states
(`core/src/checkpointer/save/again.rs`).

# Invariants

- The old checkpoint is on disk or in the bucket before the new one takes a slot, and counts until
  the new one is complete. So a crash at any moment leaves one of them.
- All ranks replace the step, or none does. If other weights cannot be stored, the save raises.
- A call that only adds metrics or tags waits for no rank.
"""

from __future__ import annotations

import collections
import contextlib
import logging
import os
from typing import Any, NamedTuple

from tierkeep._base._facts import resumable
from tierkeep._run._left_step import is_mark
from tierkeep._run._restorer import Restorer
from tierkeep._run._saves import most_durable
from tierkeep._run._session import IDLE_SECONDS, Session
from tierkeep.errors import FencedError, InvalidError, UnavailableError

logger = logging.getLogger("tierkeep")

#: How long a rank waits for the others to repeat the save too: usually, and before it would raise.
_WAIT_SECONDS, _LAST_WAIT_SECONDS = 10.0, 120.0


class Change(NamedTuple):
    """How a rank's state differs from its checkpoint."""

    #: The name of a tensor of floats that has changed.
    weights: str | None
    #: Anything else has changed. For a checkpoint of an earlier start, this includes the weights.
    others: bool


class Kept(NamedTuple):
    """What the new checkpoint takes over from the old one."""

    metrics: dict[str, float]
    tags: list[str]
    is_pinned: bool


class SecondSaves:
    """One rank's part."""

    def __init__(self, session: Session, restorer: Restorer) -> None:
        self._session, self._restorer = session, restorer
        self._rounds: collections.Counter[str] = collections.Counter()

    def make_room(self, step: int, change: Change, *, is_asked_for: bool) -> Kept | None:
        """Gets the run ready to save `step` again. Returns None if the first checkpoint stays.
        `is_asked_for`: the call has no other purpose than to store the state.

        Raises:
            InvalidError: the weights have changed, and other ranks do not repeat the save.
        """
        if change.weights is None and not is_asked_for:
            return None
        agreed = self._of_all_ranks(step, change)
        if agreed is None:
            self._report_lone_save(step, change)
            return None
        if agreed.weights is None and not agreed.others:
            return None
        old = [info for info in resumable(self._session.steps()) if info.step == step]
        after_stop = self._restorer.after_stop
        self.replace(step)
        self._restorer.after_stop, self._restorer.newest_step = after_stop, step
        # Metrics describe the weights that they were measured with.
        metrics = old[-1].metrics if old and agreed.weights is None else {}
        tags = [tag for info in old for tag in info.tags if not is_mark(tag)]
        return Kept(metrics, tags, any(info.pinned for info in old))

    def _of_all_ranks(self, step: int, own: Change) -> Change | None:
        """None if the ranks have no process group, or some do not repeat the save."""
        session = self._session
        if session.world_size == 1:
            return own
        if (group := session.group(f"again-{step}")) is None:
            return None
        name = f"{session.handle.attempt_name()}-{step}"
        self._rounds[name] += 1
        seconds = _WAIT_SECONDS if own.weights is None else _LAST_WAIT_SECONDS
        answer = group.try_decide(str(self._rounds[name]), own, _joined, seconds, lambda: False)
        return None if answer is None else Change(*answer)

    def _report_lone_save(self, step: int, change: Change) -> None:
        advice = (
            "Only all ranks of a process group together can replace a step, so call save on all "
            f"of them after a barrier, or save the state as step {step + 1}"
        )
        if change.weights is not None:
            raise InvalidError(
                f"step {step} is saved already, with other values of {change.weights}. {advice}"
            )
        if change.others:  # An evaluation on one rank changes its random numbers.
            logger.warning("step %d is saved already, and keeps its first state. %s", step, advice)

    def replace(self, step: int, before: int | None = None) -> None:
        """Begins an attempt that saves `step` again, and abandons the later steps. It resumes from
        the newest checkpoint up to `before`, by default the newest one before `step`.
        """
        below = step if before is None else before + 1
        if step == self._restorer.newest_step:
            self._wait_until_stored(step)
            if self._keeps_one():
                kept = self.kept_before(below)
                below = 0 if kept is None else kept + 1
        self._restorer.replace(below)

    def _wait_until_stored(self, step: int) -> None:
        handle = self._session.handle
        # Rank 0 may begin the new attempt before another rank has seen the end of the old one's.
        # A first save that has failed stays in RAM, and the second one writes the step again.
        ended = [FencedError] if self._session.rank else []
        with contextlib.suppress(UnavailableError, *ended):
            if (first := handle.add_to_saved(step, ({}, []))) is None:
                return
            handle.promote(step)
            self._restorer.saves.wait_all("object", IDLE_SECONDS)
            first.wait(most_durable(first), IDLE_SECONDS)

    def kept_before(self, step: int) -> int | None:
        """The newest checkpoint before `step` that retention is not deleting."""
        older = [info for info in resumable(self._session.steps()) if info.step < step]
        if self._keeps_one():
            every = self._of_durable_tier("keep_every")
            older = [info for info in older if info.pinned or (every and info.step % every == 0)]
        return max((info.step for info in older), default=None)

    def _keeps_one(self) -> bool:
        """Whether retention may be deleting the step before the newest one at this moment."""
        has_best = self._session.settings.get("keep_best")
        return self._of_durable_tier("keep_last") == 1 and not has_best

    def _of_durable_tier(self, name: str) -> Any:
        settings = self._session.settings
        is_bucket = settings.get("object") == os.fsdecode(settings["destination"])
        return settings.get(f"object_{name}" if is_bucket else name)


def _joined(reports: list[Any]) -> Change:
    changes = [Change(*report) for report in reports]
    weights = next((change.weights for change in changes if change.weights is not None), None)
    return Change(weights, any(change.others for change in changes))
