"""The rule for a start whose settings differ from those of its checkpoint, in every way in.

A job with steps left trains on. A finished job would present the old model as the result of the new
settings, so it fails.
"""

from __future__ import annotations

import atexit
import enum
import functools
import logging
import sys
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from tierkeep._base import _advice, _status
from tierkeep._base._facts import Restored
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._run import _stop
from tierkeep._run._abort import is_success
from tierkeep._state._script import Record, split_record
from tierkeep._tierkeep import Found, fail_at_exit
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
    #: `TRAINING`, but it is named only if no step is left.
    UNNAMED = enum.auto()
    #: An unchanged command may have caused it, as with a seed that is drawn, or on another machine.
    DOUBTFUL = enum.auto()
    #: Unknown, and common without an edit. It is named only if no step is left.
    INCIDENTAL = enum.auto()


class Change(NamedTuple):
    text: str
    effect: Effect


def report(job: HasParts, step: int, changed: Iterable[Change] = (), *, is_finished: bool) -> None:
    """Call it after the restore of `step`, which has found the edits of optimizers and schedulers.
    `changed` has the other settings.

    Raises:
        MismatchError: no step is left, and the script or its command has changed.
    """
    run, restorer, *_ = parts_of(job)
    if is_finished:
        found = [*restorer.new_settings.edits, *restorer.sources.edits]
        named = [*changed, *(Change(text, Effect.TRAINING) for text in found)]
    else:
        named = [it for it in changed if it.effect not in (Effect.INCIDENTAL, Effect.UNNAMED)]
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
        f"experiment, {new_run(job)}"
    )
    if effects - {Effect.DOUBTFUL, Effect.INCIDENTAL} and restorer.facts.policy.check_state:
        if run.opened is not None:  # This start says nothing about the checkpoint.
            run.opened.note_outcome(True)
        raise MismatchError(f"{text}. To get the old model, set TIERKEEP_CHECK_STATE=0", texts)
    if run.rank == 0:
        logger.warning("%s", text)


def new_run(job: HasParts) -> str:
    """How the job's user trains from step 0."""
    advisor = parts_of(job).session.advisor
    with advisor.applied():
        return _advice.new_run(advisor.used)


class Untrained:
    """`report` for a script with its own loop, which shows only at its end that it was finished."""

    def __init__(self, job: HasParts) -> None:
        self._job = job
        self._resumed: int | None = None

    def resumed(self, step: int) -> None:
        """Call it after the restore."""
        self._resumed = step
        restorer = parts_of(self._job).restorer
        if restorer.new_settings.edits or restorer.sources.edits:
            atexit.register(self._at_exit)

    def take(self) -> Callable[[], None]:
        """Call it before the job closes. The result reports, once."""
        atexit.unregister(self._at_exit)
        restorer = parts_of(self._job).restorer
        step, resumed, self._resumed = restorer.newest_step, self._resumed, None
        has_trained = resumed != step or restorer.gradients.updates()
        is_finished = not (has_trained or _stop.is_requested())
        return functools.partial(report, self._job, step, is_finished=is_finished)

    def _at_exit(self) -> None:
        """For a script that never closes."""
        if parts_of(self._job).session.is_usable and is_success(getattr(sys, "last_value", None)):
            try:
                self.take()()
            except MismatchError as error:
                logger.error("%s", error)
                fail_at_exit()


def record_of(job: HasParts, resumed: Found | Restored | None) -> Record | None:
    """What the result of `find`, or else the last restored checkpoint, records about its script."""
    if isinstance(resumed, Found):
        return split_record(resumed.tree)[1]
    return parts_of(job).restorer.script.saved_record


def begin_with(job: HasParts, path: str) -> None:
    """The framework loads `path`, which the script has named, because the run has no checkpoint."""
    parts_of(job).restorer.sources.begin_with(path)


def skip_source(
    job: HasParts, option: str, path: str, resumed: Found | Restored, is_newest: Callable[[], bool]
) -> None:
    """The job resumes from the run, and not from `path`. See `Sources.skip`."""
    record = record_of(job, resumed)
    parts_of(job).restorer.sources.skip(option, path, resumed.step, record, is_newest)


def leave_best(job: HasParts) -> None:
    """The job is a branch, and drops the trainer's record of its parent's best model."""
    if (branch := parts_of(job).restorer.branch) is not None:
        branch.report_own_best()


def expect(job: HasParts, *, is_tuned: bool, adds_groups: bool) -> None:
    """Names what the framework changes by itself: the learning rates, or parameter groups."""
    session, restorer, *_ = parts_of(job)
    restorer.new_settings.is_tuned, session.trainable.adds_groups = is_tuned, adds_groups


def continue_in_memory(job: HasParts, state: Any) -> None:
    """In place of a restore, for a state that is ahead of the run."""
    session, restorer, *_ = parts_of(job)
    restorer.new_settings.look(state)
    session.trainable.look(state, is_new_run=True)
    restorer.gradients.watch(state)


def end_setup(job: HasParts) -> None:
    """From now on, the training and not the script's set-up freezes and unfreezes parameters."""
    parts_of(job).session.trainable.end_setup()


def before_native_load(job: HasParts, state: Any) -> None:
    """Notes the script's settings of the optimizers and schedulers that the framework will load."""
    parts_of(job).restorer.new_settings.look(state)


def after_native_load(
    job: HasParts,
    state: Any,
    found: Found | None,
    applies: bool | None,
    constants: Collection[str] = (),
) -> None:
    """Applies the script's edits since `found` was saved. See `NewSettings.restored`."""
    record = None if found is None else record_of(job, found)
    with _advice.without_arguments():
        parts_of(job).restorer.new_settings.restored(
            state, record.settings() if record else {}, applies=applies, constants=constants
        )


def with_limit(earlier: Iterable[str], limit: str) -> list[str]:
    """The value of `LIMITS` for a job with this limit."""
    return list(dict.fromkeys([*earlier, limit]))[-_LIMITS_MAX:]


def is_earlier_stage(earlier: list[str] | None, limit: str) -> bool:
    """For a run that is beyond this job's `limit`: whether a later stage of the same script may
    have continued it, with settings of its own. Older releases have recorded no limits.
    """
    return earlier is None or limit in earlier
