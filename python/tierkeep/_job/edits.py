"""The rule for a start whose settings differ from those of its checkpoint, in every way in.

A job with steps left trains on. A finished job would present the old model as the result of the new
settings, so it fails.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Iterable
from typing import NamedTuple

from tierkeep._base import _advice, _status
from tierkeep._run._driver import Driver
from tierkeep.errors import MismatchError

logger = logging.getLogger("tierkeep")

#: The entry of `Record.inputs` with the limits of steps or epochs that the run has had.
LIMITS = "limits"
_LIMITS_MAX = 32


class Effect(enum.IntEnum):
    """What is known about a change of a setting."""

    #: It changes the weights.
    TRAINING = enum.auto()
    #: `TRAINING` on the same hardware, and `INCIDENTAL` on other hardware.
    SCALED = enum.auto()
    UNKNOWN = enum.auto()
    #: Unknown, and common without an edit. It is named only if no step is left.
    INCIDENTAL = enum.auto()


class Change(NamedTuple):
    text: str
    effect: Effect


def report(run: Driver, step: int, changed: Iterable[Change] = (), *, is_finished: bool) -> None:
    """Call it after the restore of `step`, which has found the edits of optimizers and schedulers.
    `changed` has the other settings.

    Raises:
        MismatchError: no step is left, and a change is known to affect the weights.
    """
    if is_finished:
        named = [*changed, *(Change(text, Effect.TRAINING) for text in run.new_settings.edits)]
    else:
        named = [it for it in changed if it.effect is not Effect.INCIDENTAL]
    if not named:
        return
    texts, effects = [it.text for it in named], {it.effect for it in named}
    text = f"settings differ from those of step {step}: {', '.join(texts)}"
    if not is_finished or effects == {Effect.INCIDENTAL}:
        if run.rank == 0:
            _status.report(f"{text}. The steps up to there were trained with the old ones")
        return
    text += (
        f". No step is left to train in {run.name}, so the only result is the old model. For a new "
        f"experiment, {new_run(run)}"
    )
    if Effect.TRAINING in effects and run.checks_experiment:
        raise MismatchError(f"{text}. To get the old model, set TIERKEEP_CHECK_STATE=0", texts)
    if run.rank == 0:
        logger.warning("%s", text)


def new_run(run: Driver) -> str:
    """How the user of `run` trains from step 0."""
    with run.advisor.applied():
        return _advice.new_run(run.advisor.used)


def with_limit(earlier: Iterable[str], limit: str) -> list[str]:
    """The value of `LIMITS` for a job with this limit."""
    return list(dict.fromkeys([*earlier, limit]))[-_LIMITS_MAX:]


def is_earlier_stage(earlier: list[str] | None, limit: str) -> bool:
    """For a run that is beyond this job's `limit`: whether a later stage of the same script may
    have continued it, with settings of its own. Older releases have recorded no limits.
    """
    return earlier is None or limit in earlier
