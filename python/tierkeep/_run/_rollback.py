"""`rollback_to`: a request to go back that takes effect once, however often the job restarts.

# Invariants

- Each checkpoint lists the requests that the run has carried out (`Record.rollbacks`). So the list
  is in every tier that has a step to lose.
- A start that abandons checkpoints in another way takes their list over (`inherited`).
- A request is pending while no complete checkpoint lists it. Abandoned ones count, because such a
  start may end before its first save, and not every state has room for the list.
- Repeating a pending request loses no checkpoint of the start that carried it out: it has none.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator
from typing import NamedTuple

from tierkeep._base import _advice, _status
from tierkeep._run._session import Session
from tierkeep._state._script import split_record
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError, TierkeepError

logger = logging.getLogger("tierkeep")


class Rollback(NamedTuple):
    """One request. The label distinguishes it from earlier ones with the same step."""

    step: int
    label: str
    #: The run lacks the step, and the trainer loads it from a checkpoint of its own.
    is_native: bool = False

    def __str__(self) -> str:
        return f"{self.step}:{self.label}" if self.label else str(self.step)


def parse(given: int | str | None) -> Rollback | None:
    """Checks the argument `rollback_to`."""
    if given is None:
        return None
    parts = re.fullmatch(r"([0-9]{1,18})(?:\.0)?(?::(.+))?", str(given))
    if parts is None:
        raise InvalidError(
            f"rollback_to = {given!r}: must be a step, or a step and a label, as in '500:again'"
        )
    return Rollback(int(parts[1]), parts[2] or "")


def listed_in(found: Found) -> list[str]:
    """The requests that the run had carried out when it saved `found`."""
    record = split_record(found.tree)[1]
    return record.rollbacks if record and record.rollbacks else []


def _stored_lists(session: Session) -> Iterator[list[str]]:
    """The list of each attempt that has a readable checkpoint, newest attempt first."""
    last_steps = {}
    with contextlib.suppress(TierkeepError):  # A damaged run must be able to start over.
        last_steps = {info.attempt: info.step for info in session.steps() if info.complete}
    for attempt, step in sorted(last_steps.items(), reverse=True):
        with contextlib.suppress(TierkeepError):
            yield listed_in(session.reader().choose_for(0, step, attempt))


def inherited(session: Session) -> list[str]:
    """The list for an attempt that has begun, and does not continue the newest checkpoint."""
    is_first_saver = session.rank == min(session.settings["savers"])
    if not is_first_saver or session.handle.attempt == 1:
        return []
    return next(_stored_lists(session), [])


def carried_out(session: Session, request: Rollback, newest: Found | None) -> list[str]:
    """Requests that are no longer pending, with `request` if it is one. All ranks call this."""

    def search(_: object) -> list[str]:
        done = set(listed_in(newest) if newest else [])
        if str(request) not in done:
            done.update(*_stored_lists(session))
        return sorted(done)

    # This also keeps the first rank from going back while others still look for `newest`. Without
    # a process group, such a rank follows the rollback instead, and finds nothing to abandon.
    return session.decide(None, search) or []


def log_repeat(request: Rollback, done: list[str]) -> None:
    """A restart looks the same as a request to go back a second time.

    The run may never have gone back: a request for a step that it had not reached is listed too.
    """
    remedy = _advice.go_back(repr(_advice.unused_request(request.step, done)))
    _status.report(
        f"an earlier start has already had this request for step {request.step}, and it counts "
        f"only once, so the run resumes from its newest step. To go back now, use {remedy}"
    )


def _non_finite_attempt(session: Session, step: int) -> int | None:
    """The attempt that saved `step`, if the run has just left that step by itself. A step that the
    user names counts more than that rule.
    """
    left = session.handle.abandoned_non_finite()
    if left is None or step > left[0]:
        return None
    same = [info for info in session.steps() if info.step == step and info.complete]
    return max((info.attempt for info in same if info.attempt <= left[1]), default=None)


def carry_out(
    request: Rollback, newest: Found | None, session: Session, accept_older: bool | None
) -> Found | None:
    """Abandons the steps after the requested one. Returns the checkpoint to resume from."""
    warn = logger.warning if session.rank == 0 else logger.debug
    reached = newest.step if newest else 0
    starts_over = request.step == 0 and newest is not None
    if newest is not None and reached < request.step:
        attempt = session.decide(None, lambda _: _non_finite_attempt(session, request.step))
        if attempt is not None:
            warn("the run returns to step %d, although it has NaN or infinity", request.step)
            return session.begin("rollback", request.step, attempt, accept_older)
    if reached <= request.step and not starts_over:
        # Not an error: the step may have been lost with a node since the rollback.
        if reached < request.step and not request.is_native:
            warn(
                "the run cannot go back to step %d, because it is at step %d: it continues there",
                *(request.step, reached),
            )
        return newest
    session.advisor.outdated.add(("non_finite", reached))
    if starts_over:
        return session.begin("fresh", None, None, accept_older)
    if request.is_native:
        # This finds the newest older step, but the later ones would count until the next save.
        older = session.begin("replace", request.step, None, accept_older)
        if older is None:
            session.advisor.outdated.add(("fresh", reached))
            found = session.begin("fresh", None, None, accept_older)
        else:
            found = session.begin("rollback", older.step, older.attempt, accept_older)
    else:
        found = session.begin("rollback", request.step, None, accept_older)
    rest = "" if found else ". Its abandoned steps stay until `tierkeep gc --abandoned`"
    warn("the run goes back from step %d to step %d%s", reached, request.step, rest)
    return found
