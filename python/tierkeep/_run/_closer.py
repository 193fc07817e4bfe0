"""`Closer`: stores the last step of one rank and releases the rank, also after an exception."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable

from tierkeep._run import _abort
from tierkeep._run._left_step import Left, LeftStep, left_tags
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Saver
from tierkeep._run._saves import failure, most_durable, not_there, with_way_out
from tierkeep._run._schedule import Schedule
from tierkeep._run._session import IDLE_SECONDS, Session
from tierkeep._run.checks.base import Check, End
from tierkeep.errors import DeadlineError, FencedError, InvalidError, TierkeepError

logger = logging.getLogger("tierkeep")

# How long closing may take after an exception, when the process should end soon.
_ABORT_SECONDS = 5.0
# The same with the job's own agents: without progress, and in all. They need about 15 s to notice a
# lost node and to begin writing its shards.
_STORE_IDLE_SECONDS, _STORE_SECONDS = 20.0, 120.0


class Closer:
    """The end of one Checkpointer."""

    def __init__(
        self, session: Session, restorer: Restorer, schedule: Schedule, saver: Saver
    ) -> None:
        self._session, self._restorer, self._schedule = session, restorer, schedule
        self._saver, self.saves, self._publisher = saver, saver.saves, saver.publisher
        self.left_step = LeftStep(session)

    def close(self, timeout_s: float | None) -> None:
        """See `Checkpointer.close`."""
        if not self._session.is_usable:
            return
        try:
            self.save_left_step()
        except BaseException:
            self.abort()
            raise
        self._session.begin_closing()
        left = self._session.countdown(timeout_s)
        try:
            self._end_checks()
            self._store_last_save(IDLE_SECONDS if timeout_s is None else timeout_s, left)
            self._report_stop()
            self._publish(left)
        except BaseException:
            if self._publisher is not None:
                self._publisher.close(0)
            raise
        finally:
            self._session.changes.undo()  # Last, so that no signal cuts the waits short.

    def _end_checks(self) -> None:
        self._restorer.checks.run(Check.closing)
        self._restorer.facts.framework = None  # It refers to the trainer.

    def _store_last_save(self, timeout_s: float, left: Callable[[], float]) -> None:
        """Closes the session, and raises unless the newest save is where it should be."""
        self._send_to_all_tiers()
        done = self._session.close(left, _ABORT_SECONDS, failed=False)
        self.check_end(is_dropped=False)
        if not done:
            raise DeadlineError(not_there(self.saves.newest, timeout_s))
        self._check_stored()

    def _publish(self, left: Callable[[], float]) -> None:
        newest, stop = self.saves.newest, self._restorer.after_stop.step
        if self._publisher is not None:
            if newest is not None and not newest.progress().skipped:
                self._publisher.send(newest.step if stop is None else stop)
            self._publisher.close(left())

    def check_end(self, *, is_dropped: bool) -> None:
        """Runs the checks that follow the last save."""
        calls, attempted = self._schedule.step_calls, self._saver.attempted_step
        end = End(self._restorer.newest_step, calls, attempted, is_dropped)
        self._restorer.checks.run(Check.ended, end)

    def save_left_step(self) -> None:
        """Before a clean close: saves the newest step if the script has left its loop in it, or if
        no save was due at its end.
        """
        session, saved = self._session, self.saves.saved_step()
        try:
            unsaved = self._schedule.unsaved
            is_unchanged = not unsaved.is_pending() or self._can_resume_pending_step()
            if unsaved.agree(is_unchanged=is_unchanged) and unsaved.is_pending():
                self._save_pending_step()
            left = self.left_step.take(self._restorer.newest_step, saved) or self._take_changed()
            if left is None:
                return
            # No tier may skip the step that the run resumes from.
            if self.saves.newest is not None:
                session.handle.end_with(saved)
                session.promote(saved)
            self._saver.save(left.step, left.state, left.metrics, left_tags(saved))
        except FencedError:
            pass  # The newer start stores its own steps.
        except (InvalidError, RuntimeError) as error:  # The script may have freed its model since.
            if self._saver.capacity.refusal:
                raise
            logger.warning("the last step, %d, is not saved: %s", self._restorer.newest_step, error)

    def _can_resume_pending_step(self) -> bool:
        return self._schedule.unsaved.is_unchanged() and not self._has_unused_gradients()

    def _save_pending_step(self) -> None:
        """Saves the newest step that was not due, as one that the run resumes from."""
        unsaved = self._schedule.unsaved
        with unsaved.random_numbers():
            last = unsaved.take()
            self._saver.save(last.step, last.state, last.metrics, ())

    def catch_up(self) -> None:
        """Before a call that needs the newest step, or replaces it. Of several ranks, only one may
        be making that call.
        """
        session, unsaved = self._session, self._schedule.unsaved
        if session.world_size == 1 and session.is_usable and unsaved.is_between_steps():
            with contextlib.suppress(FencedError):
                if unsaved.is_pending() and self._can_resume_pending_step():
                    self._save_pending_step()

    def give_way(self, run: str) -> None:
        """Before a restore of `run` by this Checkpointer or by another one."""
        if self._session.is_usable and self._session.name == run:
            self.catch_up()

    def _has_unused_gradients(self) -> bool:
        return self._schedule.owed is not None or bool(self._restorer.gradients.waiting())

    def _take_changed(self) -> Left | None:
        """The pending step that the run cannot resume from."""
        unsaved, restorer = self._schedule.unsaved, self._restorer
        if not unsaved.is_pending():
            return None
        if not unsaved.is_checked():
            why = (
                "checks of the state were too slow or not possible, so it may have changed after "
                "step %d"
            )
            advice = "call save(step, state) after the loop"
        elif not unsaved.is_unchanged():
            why = "weights, a loader or another part of the state changed after step %d"
            advice = "use Checkpointer.loop, or call save(step, state) right after that step"
        elif not self._has_unused_gradients():
            why = "another rank has not shown that its state is unchanged since step %d"
            advice = "use Checkpointer.loop, or call save(step, state) right after that step"
        else:
            why = "training has ended at step %d with gradients that no optimizer has used"
            advice = "call save(step, state) after the loop"
        has_trained = restorer.gradients.updates() > self._saver.updates_at_save
        if self._session.is_first and (has_trained or not self._has_unused_gradients()):
            logger.warning(
                "%s. That step is saved for load and export, but the next start resumes from step "
                "%d. To resume from the last step, %s",
                *(why % restorer.newest_step, self.saves.saved_step(), advice),
            )
        self._schedule.owed = None
        return unsaved.take()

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
