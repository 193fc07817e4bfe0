"""The rule for placeholders: the small files in a framework's folder that name a step of a run.

A placeholder is written as soon as its save returns, and its folder may outlive the machine that
has the step. Waiting for the most durable tier would stall training, so instead:

- What a new placeholder replaces goes only when `durable_step` has reached the new step.
- A placeholder whose step was lost on the way stands for the checkpoint that `stand_in` chooses.
"""

from __future__ import annotations

import dataclasses
import logging
import weakref
from collections.abc import Iterable

from tierkeep._base._facts import StepInfo
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._tierkeep import Save

logger = logging.getLogger("tierkeep")


@dataclasses.dataclass(slots=True)
class _Followed:
    durable_step: int = -1
    under_way: list[Save] = dataclasses.field(default_factory=list)
    #: The steps whose saves have ended without reaching the most durable tier.
    missed: set[int] = dataclasses.field(default_factory=set)


_followed: weakref.WeakKeyDictionary[Checkpointer, _Followed] = weakref.WeakKeyDictionary()


def follow(ckpt: Checkpointer, save: Save) -> None:
    """Lets `durable_step` count `save`."""
    _followed.setdefault(ckpt, _Followed()).under_way.append(save)


def durable_step(ckpt: Checkpointer) -> int:
    """The newest followed step that has reached the run's most durable tier, or -1. Never waits."""
    followed = _followed.setdefault(ckpt, _Followed())
    has_bucket = "object" in ckpt.settings
    for save in list(followed.under_way):
        now = save.progress()
        is_durable = now.object if has_bucket else now.disk
        if is_durable:
            followed.durable_step = max(followed.durable_step, save.step)
        elif now.done:
            followed.missed.add(save.step)
        if is_durable or now.done:
            followed.under_way.remove(save)
    return followed.durable_step


def may_go(ckpt: Checkpointer, step: int, successor: int) -> bool:
    """Whether a job that has lost its machine would not need `step`, which `successor` replaces."""
    return durable_step(ckpt) >= successor or step in _followed[ckpt].missed


def stand_in(steps: Iterable[StepInfo], lost: int, tag: str | None = None) -> StepInfo | None:
    """The newest of `steps` before `lost` that can be resumed and has `tag`, if one is given."""
    usable = (info for info in steps if info.complete and info.in_lineage and info.step < lost)
    named = (info for info in usable if tag is None or tag in info.tags)
    return max(named, key=lambda info: info.step, default=None)


def warn_of_loss(path: str, lost: int, used: int) -> None:
    logger.warning(
        "%s names step %d, which has not reached the run's durable storage: using step %d instead",
        *(path, lost, used),
    )
