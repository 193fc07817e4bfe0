"""`Closer`: stores the last step of one rank and releases the rank, also after an exception."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Sequence
from typing import Any

from tierkeep._base import _status
from tierkeep._run import _abort
from tierkeep._run._left_step import LeftStep, left_tags
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Saver
from tierkeep._run._saves import failure, most_durable, not_there, with_way_out
from tierkeep._run._schedule import Schedule
from tierkeep._run._session import IDLE_SECONDS, Session
from tierkeep._run.checks.base import Check, End
from tierkeep._tierkeep import Save
from tierkeep.errors import (
    DeadlineError,
    FencedError,
    InvalidError,
    TierkeepError,
    UnavailableError,
)

logger = logging.getLogger("tierkeep")

# How long closing may take after an exception, when the process should end soon.
_ABORT_SECONDS = 5.0
# The same with the job's own agents: without progress, and in all. They need about 15 s to notice a
# lost node and to begin writing its shards.
_STORE_IDLE_SECONDS, _STORE_SECONDS = 20.0, 120.0


class _WaitForRanks:
    """Shortens the wait of a close if its last save lacks a rank that the job has lost."""

    def __init__(self, session: Session, last: Save | None, left: Callable[[], float]) -> None:
        self._session, self._last, self._left = session, last, left
        self._idle: Callable[[], float] | None = None
        self._loss: str | None = None

    @property
    def why_in_vain(self) -> str | None:
        if self._loss is None or self._last is None or self._last.progress().ram:
            return None
        return (
            f"step {self._last.step} cannot be completed, because the job has lost {self._loss}. "
            "Start the job again: it resumes from its newest complete step"
        )

    def left(self) -> float:
        """The seconds that are left. After a loss, the copies of earlier steps may still end."""
        session = self._session
        is_open = self._last is not None and not self._last.progress().ram and not session.closed
        if is_open and self._loss is None and session.world_size > 1:
            self._loss = session.find_loss()
            must_store = session.nodes.has_own_agents and not session.may_leave_copies
            seconds = _STORE_IDLE_SECONDS if must_store else _ABORT_SECONDS
            self._idle = session.countdown(None, seconds)
        return min(self._left(), self._idle()) if self._idle and self.why_in_vain else self._left()


class Closer:
    """The end of one Checkpointer."""

    def __init__(
        self, session: Session, restorer: Restorer, schedule: Schedule, saver: Saver
    ) -> None:
        self._session, self._restorer, self._schedule = session, restorer, schedule
        self._saver, self.saves, self._publisher = saver, saver.saves, saver.publisher
        self.left_step = LeftStep(session)
        #: Set by a loop or a trainer that has no step left to train.
        self.is_finished = False
        # A script may train within an `except` block, as after a first try has run out of memory.
        self._earlier_error = id(sys.exc_info()[1])

    def is_failing(self) -> bool:
        """Whether the caller runs because of an exception, as in a `finally` block."""
        error = _abort.current_error()
        if isinstance(error, SystemExit) and self._schedule.has_stopped:
            return False
        return not _abort.is_success(error) and id(error) != self._earlier_error

    def close(self, timeout_s: float | None) -> None:
        """See `Checkpointer.close`."""
        if not self._session.is_usable:
            return
        failed = self.is_failing()
        try:
            self.save_left_step()
        except Exception:
            with contextlib.suppress(TierkeepError):
                self.close(timeout_s)  # The earlier steps must still reach their tiers.
            raise
        except BaseException:
            self.abort()
            raise
        self._session.begin_closing()
        left = self._session.countdown(timeout_s)
        try:
            if failed:
                _abort.note_error(self._session)
            elif self._session.opened is not None and (
                self.is_finished or self._schedule.is_stopping
            ):
                self._session.handle.note_outcome(bool(self.is_finished))
            self._end_checks()
            self._store_last_save(timeout_s, left, failed=failed)
            self._report_stop()
            self._publish(left, failed=failed)
        except BaseException:
            if self._publisher is not None:
                self._publisher.close(0)
            raise
        finally:
            self._session.changes.undo()  # Last, so that no signal cuts the waits short.

    def _end_checks(self) -> None:
        self._restorer.checks.run(Check.closing)
        self._restorer.facts.framework = None  # It refers to the trainer.

    def _store_last_save(
        self, timeout_s: float | None, left: Callable[[], float], *, failed: bool
    ) -> None:
        """Closes the session, and raises unless the newest save is where it should be."""
        self._send_to_all_tiers()
        wait = _WaitForRanks(self._session, self.saves.newest, left)
        done = self._session.close(wait.left, _ABORT_SECONDS, failed=failed)
        if not done and wait.why_in_vain is not None:
            raise UnavailableError(wait.why_in_vain)
        if not failed:
            self.check_end(is_dropped=False)
        if not done:
            waited = IDLE_SECONDS if timeout_s is None else timeout_s
            raise DeadlineError(not_there(self.saves.newest, waited))
        self._check_stored()

    def _publish(self, left: Callable[[], float], *, failed: bool) -> None:
        newest, stop = self.saves.newest, self._restorer.after_stop.step
        if self._publisher is not None:
            if newest is not None and not newest.progress().skipped and not failed:
                self._publisher.send(newest.step if stop is None else stop)
            self._publisher.close(left())
            # A stopped job goes on, and publishes at its end.
            if self._publisher.failure and not (failed or self._schedule.is_stopping):
                raise UnavailableError(self._publisher.failure)

    def check_end(self, *, is_dropped: bool) -> None:
        """Runs the checks that follow the last save."""
        calls, attempted = self._schedule.step_calls, self._saver.attempted_step
        end = End(self._restorer.newest_step, calls, attempted, is_dropped)
        self._restorer.checks.run(Check.ended, end)

    def save_for_readers(
        self, step: int, saved: int, state: Any, metrics: Any, tags: Sequence[str] = ()
    ) -> None:
        """Saves a `step` that `load` and `export` get. A start resumes from `saved` instead."""
        if self.saves.newest is not None:  # No tier may skip that one.
            self._session.handle.end_with(saved)
            self._session.promote(saved)
        self._saver.save(step, state, metrics, [*left_tags(saved), *tags])

    def save_reported_step(self) -> None:
        """An exception has ended a step that has a score, as when a sweep prunes its trial. Other
        ranks may never get here, so only a single one can store that.
        """
        if self._session.world_size > 1:
            return
        saved = self.saves.saved_step()
        with contextlib.suppress(TierkeepError, RuntimeError):  # The script's error says more.
            left = self.left_step.take(self._restorer.newest_step, saved)
            if left is not None and left.metrics and not left.is_complete:
                self.save_for_readers(left.step, saved, left.state(), left.metrics)

    def save_left_step(self) -> None:
        """Before a clean close: stores a last step that is not saved, only for readers.

        Raises:
            TierkeepError: the job's result is not stored.
        """
        session, saved = self._session, self.saves.saved_step()
        self.left_step.report_close(None if self.is_failing() else self._restorer.newest_step)
        if self.is_failing():
            self.save_reported_step()
            return
        try:
            if (left := self.left_step.take(self._restorer.newest_step, saved)) is None:
                return
            self.save_for_readers(left.step, saved, left.state(), left.metrics)
        except FencedError:
            return  # The newer start stores its own steps.
        except (InvalidError, RuntimeError) as error:  # The script may have freed its model since.
            raise InvalidError(
                f"the last step, {self._restorer.newest_step}, could not be stored at the close, "
                f"so the run's newest step is {saved}: {error}"
            ) from error
        if left.is_complete and session.is_first:
            _status.report(
                f"step {left.step} is stored for load and export, but a restart resumes from step "
                f"{saved}. To resume from the last step, call save right after the loop"
            )

    def finish(self) -> None:
        """Waits and raises as `close` does, for a Checkpointer that was garbage-collected. The rank
        stays open, because the script may be opening the run again, which takes over its saves.
        """
        newest, left = self.saves.newest, self._session.countdown(None)
        if newest is None or not self._session.is_usable:
            return
        with contextlib.suppress(FencedError):
            self._send_to_all_tiers()
            while not self._session.handle.finish(left()):
                if not left():
                    raise DeadlineError(not_there(newest, IDLE_SECONDS))
            self._check_stored()

    def _check_stored(self) -> None:
        """Raises if this job has lost something that it was asked to keep: its last save, or a kept
        step. Called when all copies have ended.
        """
        newest = self.saves.newest
        if newest is not None and self.saves.is_expected(newest):
            error = failure(newest, most_durable(newest))
            if error is not None and not isinstance(error, FencedError):
                raise with_way_out(error, newest, self._session.run)
        if self._session.opened is not None:
            self._session.opened.check_stored()

    def _report_stop(self) -> None:
        stop = self._restorer.after_stop.step
        saved = self.saves.saved_step() if stop is None else min(stop, self.saves.saved_step())
        if self._schedule.has_stopped and saved and self._session.status.is_automatic:
            self._session.status.stopped(saved)

    def _send_to_all_tiers(self) -> None:
        """No schedule applies to the last save of a job."""
        session, last = self._session, self.saves.newest
        if last is None:
            return
        if session.nodes.has_own_agents or (session.world_size == 1 and session.settings["agent"]):
            session.handle.end_with(last.step)
        elif not (last.is_due_for_object if "object" in session.settings else last.is_due_for_disk):
            session.promote(last.step)  # Rank 0 follows, even if it closes much later.

    def abort(self) -> None:
        """Closes within seconds, unless the newest step would end with the job. Raises nothing,
        because there is an exception already.
        """
        session = self._session
        self.save_reported_step()
        session.begin_closing()
        _abort.note_error(session)
        if self._publisher is not None:
            self._publisher.close(0)
        try:
            left = session.countdown(_ABORT_SECONDS)
            if session.opened is not None:
                session.opened.report_failure()
            self._end_checks()
            session.fence(_ABORT_SECONDS)
            # A failed restore is reported to the other ranks by the usual close.
            if session.may_leave_copies and not self._restorer.has_failed:
                session.close(None, _ABORT_SECONDS, failed=True)
            # The resumed step counts too, because an earlier start may have left it in RAM.
            elif session.nodes.has_own_agents and (self.saves.newest or self.saves.resumed_step):
                with _abort.shown_after(_ABORT_SECONDS):
                    self._store_and_close(self.saves.saved_step())
            else:
                session.close(left, _ABORT_SECONDS, failed=True)
        except TierkeepError as trouble:
            logger.error("closing the Checkpointer failed: %s", trouble)
        finally:
            session.changes.undo()

    def _store_and_close(self, step: int) -> None:
        """A scheduler kills the job's agents when its trainers exit, and may delete their RAM."""
        session = self._session
        idle = session.countdown(None, _STORE_IDLE_SECONDS)
        total = session.countdown(_STORE_SECONDS)
        logger.info("storing step %d before the job ends, for up to %d s", step, _STORE_SECONDS)
        try:
            if self.saves.newest is not None:  # Each start sends its resumed step to all tiers.
                session.handle.promote(step)
        except FencedError:
            pass  # The newer start stores its own steps.
        finally:
            if not session.close(lambda: min(idle(), total()), _ABORT_SECONDS, failed=True):
                logger.warning(
                    "step %d has not reached all its tiers: if the job's agents end with this "
                    "process, the next start may resume from an older step",
                    step,
                )
