"""The rule for placeholders: the small files in a framework's folder that name a step of a run.

A placeholder is written as soon as its save returns, and its folder may outlive the machine that
has the step. Waiting for the most durable tier would stall training, so instead:

- What a new placeholder replaces goes only when `durable_step` has reached the new step.
- A placeholder whose step was lost on the way stands for the checkpoint that `stand_in` chooses.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from tierkeep._base._facts import StepInfo, resumable
from tierkeep._tierkeep import Save

logger = logging.getLogger("tierkeep")


class Durability:
    """How far the saves of a run have come that replace placeholders."""

    def __init__(self, *, has_bucket: bool) -> None:
        self._has_bucket = has_bucket
        self._durable_step = -1
        self._under_way: list[Save] = []
        #: The steps whose saves have ended without reaching the most durable tier.
        self._missed: set[int] = set()

    def follow(self, save: Save) -> None:
        """Lets `durable_step` count `save`."""
        self._under_way.append(save)

    def durable_step(self) -> int:
        """The newest followed step that has reached the most durable tier, or -1. Never waits."""
        for save in list(self._under_way):
            now = save.progress()
            is_durable = now.object if self._has_bucket else now.disk
            if is_durable:
                self._durable_step = max(self._durable_step, save.step)
            elif now.done:
                self._missed.add(save.step)
            if is_durable or now.done:
                self._under_way.remove(save)
        return self._durable_step

    def may_go(self, step: int, successor: int) -> bool:
        """Whether a job that loses its machine would not need `step`, given its `successor`."""
        return self.durable_step() >= successor or step in self._missed


def stand_in(steps: Iterable[StepInfo], lost: int, tag: str | None = None) -> StepInfo | None:
    """The newest of `steps` before `lost` that can be resumed and has `tag`, if one is given."""
    usable = (info for info in resumable(steps) if info.step < lost)
    named = (info for info in usable if tag is None or tag in info.tags)
    return max(named, key=lambda info: info.step, default=None)


def warn_of_loss(path: str, lost: int, used: int) -> None:
    logger.warning(
        "%s names step %d, which has not reached the run's durable storage: using step %d instead",
        *(path, lost, used),
    )
