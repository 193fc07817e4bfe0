"""`Saver`: decides which steps of one rank are saved, saves them, stops and closes."""

from __future__ import annotations

import contextlib
import logging
import operator
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tierkeep._base import _advice
from tierkeep._base.settings._checks import integer, numbers, words
from tierkeep._run import _abort, _stop
from tierkeep._run._after_stop import is_mark, left_tags, stop_tag
from tierkeep._run._agreement import Agreement
from tierkeep._run._capacity import CapacityCheck
from tierkeep._run._kept import BestSteps
from tierkeep._run._left_step import Left, LeftStep
from tierkeep._run._optimizer_guard import Guarded
from tierkeep._run._policy import KEPT, Policy
from tierkeep._run._restorer import Restorer
from tierkeep._run._saves import (
    Saves,
    failure,
    most_durable,
    not_there,
    with_way_out,
)
from tierkeep._run._second_save import Change, SecondSaves
from tierkeep._run._session import IDLE_SECONDS, Session
from tierkeep._run._skips import Skips
from tierkeep._run._update_wait import UpdateWait
from tierkeep._run.checks.schedule import DefaultCost
from tierkeep._state import _jax
from tierkeep._tierkeep import Save
from tierkeep.errors import BugError, DeadlineError, FencedError, InvalidError, TierkeepError

if TYPE_CHECKING:
    from tierkeep._weights._publish import Publisher

logger = logging.getLogger("tierkeep")

#: The metrics and tags of a save.
_Metadata = tuple[dict[str, float], list[str]]

# How long closing may take after an exception, when the process should end soon.
_ABORT_SECONDS = 5.0
# The same with the job's own agents: without progress, and in all. They need about 15 s to notice a
# lost node and to begin writing its shards.
_STORE_IDLE_SECONDS, _STORE_SECONDS = 20.0, 120.0
# A metric that every step has may improve at every step. It causes saves only while all saves have
# taken less than these seconds plus this share of the job's time.
_BEST_SECONDS, _BEST_SHARE = 60.0, 0.05
# Calls of `step` that are so far apart follow evaluations, and do not only accumulate gradients.
_EPOCH_STEPS_MIN = 10


@dataclass(slots=True)
class _Owed:
    """A scheduled save that waits for an update."""

    #: Whether one of the steps in its place would have gone to a tier that leaves out others.
    is_promoted: bool = False
    #: Returns what to save if the script ends before the update.
    at_close: Callable[[], Left] | None = None


class Saver:
    """The saves of one Checkpointer."""

    def __init__(
        self,
        session: Session,
        restorer: Restorer,
        saves: Saves,
        policy: Policy,
        publisher: Publisher | None,
    ) -> None:
        self._session, self._restorer, self.saves = session, restorer, saves
        self._policy, self._publisher = policy, publisher
        self.guarded = Guarded(session)
        self._agreement = Agreement(session)
        self._gradients = restorer.left_out.gradients
        self._update = UpdateWait(self._gradients, self._agreement)
        self._owed: _Owed | None = None
        self._updates_at_save = 0
        self._skips = Skips(session)
        self.second_saves = SecondSaves(session, restorer, saves)
        self.left_step = LeftStep(session)
        self._capacity = CapacityCheck(session)
        # The attempt and the step for which `every="auto"` has last asked for a save.
        self._auto_saved: tuple[int | None, int] | None = None
        self._kept_multiples = policy.kept_multiples(session.settings)
        self.best = BestSteps(session.settings, saves)
        self._resumes = 0
        self._has_stall_begun = False
        is_first = session.rank == min(session.settings["savers"])
        self._default_cost = DefaultCost() if is_first else None
        self.listener = _stop.Listener(session, policy.stop_signals)
        self._last_step = _stop.LastStep(self.listener)
        _stop.protect_workers(session.changes, policy.stop_signals)
        self._saved_at = self._opened_at = time.monotonic()
        # How often `step` was called.
        self._steps = 0
        # The step of the last call of `save`, even if that failed.
        self._attempted_step: int | None = None
        # Whether `step` was called with a smaller number than before. The warning comes only once.
        self._went_back = False
        self._warns_of_unsaved = True
        #: Whether the script has called `stop_requested`, and so handles a stop itself.
        self.is_stop_checked = False
        #: Whether `stop_requested` has ended the script's loop.
        self.has_stopped = False
        #: How the script can keep its last step.
        self.advice = "call save(step, state) after the loop"
        self._is_asked = False  # `step` has asked for the next save.
        self.checks_state = policy.check_state
        if policy.check_state:
            restorer.missing.enable(warns=session.rank == min(session.settings["savers"]))

    def wants(
        self,
        step: int,
        metrics: Mapping[str, float | None] | None = None,
        *,
        may_accumulate: bool = False,
        has_tags: bool = False,
    ) -> bool:
        """Whether `step` has to be saved. Called once for each step. With `may_accumulate`, a save
        waits while gradients do, unless the step's tags or evaluation would get lost.
        """
        before, number = self._restorer.newest_step, self.note_step(step)
        self._steps += 1
        if number < before and not self._went_back:
            self._went_back = True
            logger.warning(
                "step() was called with step %d after step %d, but steps must increase: "
                "count steps over all epochs and starts, as in epoch * len(loader) + batch",
                number,
                before,
            )
        self._follow_run()
        is_evaluation = self.best.is_evaluation(number, metrics)
        is_urgent = has_tags or (is_evaluation and self._steps > 1)
        self._update.begin_step(number, may_accumulate=may_accumulate, is_urgent=is_urgent)
        if self._session.world_size == 1 and self._last_step.is_now(self._update.waits):
            if self._session.opened is not None:
                # No tier skips this step.
                self._session.handle.stop_requested(number, self._policy.every, True)
            return True
        self._is_asked = self._is_scheduled_at_update(number, before)
        is_rare = number - before >= _EPOCH_STEPS_MIN
        may_count = metrics is not None and (is_evaluation or is_rare or self._policy.auto)
        if may_count and not self._is_asked and self.best.is_among_best(metrics):
            # Only a single process can be sure that all ranks have this value.
            may_save = self._session.world_size == 1 and (is_evaluation or self._has_time())
            self._is_asked = may_save and not self._update.waits()
            # A first call cannot tell an evaluation from a metric that every step has.
            if not may_save and self._steps > 1:
                self.best.was_not_saved(number)
        if not self._is_asked:
            self._restorer.check_begun()
        return self._is_asked

    def is_due_at_update(self, step: int, before: int) -> bool:
        """In place of `is_scheduled`, if gradients may accumulate over several steps."""
        self._update.begin_step(step, may_accumulate=True, is_urgent=False)
        return self._is_scheduled_at_update(step, before)

    def _is_scheduled_at_update(self, step: int, before: int) -> bool:
        """`is_scheduled`, with each save moved to the next step in which no gradients wait. A step
        that is to stay for ever is saved too.
        """
        if self._policy.auto:
            self._restorer.begin_if_new()
            # A plan names the tiers of its own step only, so the plan waits in place of the save.
            waits = self._session.handle.plans_at(step) and self._update.waits()
            if waits and not self._is_multiple(step, KEPT, before):
                return False
        # A script that accumulates gradients may skip the numbers that `every` divides.
        if not self.is_scheduled(step, min(before, step - 1)) and self._owed is None:
            return False
        if not self._update.waits():
            return True
        if step > before:
            self._owed = _Owed(self._owed is not None and self._owed.is_promoted)
            self._owed.is_promoted |= self._is_multiple(
                step, ("disk_every", "object_every"), before
            )
        return self._is_multiple(step, KEPT, before)

    def _is_multiple(self, step: int, names: Iterable[str], before: int) -> bool:
        """Whether `step` is new, and one of these settings singles it out."""
        intervals = (self._session.settings.get(name) or 0 for name in names)
        return step > before and any(steps > 1 and step % steps == 0 for steps in intervals)

    def keep_for_close(
        self, state: Callable[[], Any], metrics: Mapping[str, float | None] | None
    ) -> None:
        """After a step without a save, which may be the script's last although a save is owed."""
        if self._owed is not None:
            step = self._restorer.newest_step
            self._owed.at_close = lambda: Left(step, state(), numbers(metrics))

    def _follow_run(self) -> None:
        """Takes over the retention settings that a restore has read from the run."""
        if self._resumes != self.saves.resumes:
            self._resumes, settings = self.saves.resumes, self._session.settings
            self._kept_multiples = self._policy.kept_multiples(settings)
            self.best.follow(settings)

    def _has_time(self) -> bool:
        allowed = _BEST_SECONDS + _BEST_SHARE * (time.monotonic() - self._opened_at)
        return self._session.counters()["stall_seconds"] < allowed

    def is_scheduled(self, step: int, before: int) -> bool:
        """Whether `step`, which follows `before`, is due. Call it before `stop_requested`."""
        self._follow_run()
        if not self._policy.auto:
            if step > before and any(step % steps == 0 for steps in self._kept_multiples):
                return True
            return step // self._policy.every > before // self._policy.every and self._is_due(step)
        self._restorer.begin_if_new()
        handle = self._session.handle
        self._wait_before_plan(step)
        own = handle.auto_is_due(step, self._policy.auto)
        if self._session.world_size == 1:
            return own
        if not self._agreement.saves(step, own, is_unsure=handle.misses_plans()):
            return False
        # If a step comes again, the core offers it only to the ranks that had to skip it.
        is_repeated = self._auto_saved == (handle.attempt, step)
        self._auto_saved = (handle.attempt, step)
        return not is_repeated

    def allow_skip(self) -> None:
        """The next save is only due by the schedule, so an outage may skip it."""
        self._is_asked = True

    def begin_stall(self) -> None:
        """The time from now on counts towards the stall of the next save. Training that is still
        queued on a GPU does not.
        """
        self._session.stager.wait_if_save_would()
        self._session.handle.will_save()
        self._has_stall_begun = True

    def _wait_before_plan(self, step: int) -> None:
        """A plan depends on the speed of the steps, and a stop waits for all that are queued. So
        the host must not run ahead of its GPU by more than the few seconds between two plans.
        """
        stager = self._session.stager
        if stager.knows_devices and self._session.handle.plans_at(step):
            stager.wait_for_queue()

    def skip(self, state: Any) -> None:
        """Called in place of `save` for a step that is not due."""
        self._restorer.rank_check.after_step(self._restorer.newest_step, state, is_saved=False)

    def save(
        self, step: int, state: Any, metrics: Mapping[str, float | None] | None, tags: Iterable[str]
    ) -> Save:
        """See `Checkpointer.save`."""
        number, own_tags = self._note_save(step)
        self._saved_at = time.monotonic()
        self._attempted_step = number
        self._agreement.has_declined = False
        self._raise_if_failing()
        self._session.place_near(state)
        self._restorer.begin_if_new()
        self._skips.before_save(number)
        handle, stager = self._session.handle, self._session.stager
        knew_devices = stager.knows_devices
        if handle.shard_rank == self._session.rank:
            stager.wait_for_training(state, may_overlap=self._policy.capture == "overlap")
        # `begin_stall` could not wait for GPUs that only this state has revealed.
        if not self._has_stall_begun or stager.knows_devices != knew_devices:
            handle.will_save()
        self._has_stall_begun = False
        metadata = (numbers(metrics), [*words("tags", tags), *own_tags])
        self._follow_run()
        self.best.was_saved(number, metadata[0])
        may_skip = self._policy.busy == "skip" if self._policy.busy else self._is_asked
        is_scheduled, self._is_asked = self._is_asked, False
        guarded = self.guarded.live() if self._policy.capture == "overlap" else None
        self._restorer.left_out.report(number, state)
        beside = self._restorer.to_save(state)
        if handle.is_newest_saved(number):
            save = self._save_again(number, beside, metadata, is_scheduled=is_scheduled)
        else:
            save = self._copy(number, beside, metadata, may_skip, guarded)
        self._session.note_progress()
        self._settle_owed(number)
        if is_scheduled:
            self._check_cost()
        self.saves.add(save, self._skips.after_save(save, may_skip=may_skip))
        stager.raise_wrong_copy()
        self._restorer.missing.check(number, state)
        self._restorer.rank_check.after_step(number, state, is_saved=True)
        if self._publisher is not None:
            self._publisher.look_at(state)
        return save

    def _settle_owed(self, step: int) -> None:
        """After a save. One in the middle of an accumulation does not replace the owed one."""
        self._updates_at_save = self._gradients.updates()
        if self._owed is None or self._update.is_waiting:
            return
        owed, self._owed = self._owed, None
        if owed.is_promoted and self._session.rank in self._session.settings["savers"]:
            self._promote(step)

    def _copy(
        self, step: int, state: Any, metadata: _Metadata, may_skip: bool, guarded: list[Any] | None
    ) -> Save:
        session, handle = self._session, self._session.handle
        state = session.store_once.for_save(handle.attempt or 0, step, state)
        check = self._capacity if self._capacity.is_due else None
        session.nodes.will_save()
        session.is_saving = True
        try:
            with _jax.after_training(handle.will_save):
                return session.taken_apart.call(
                    lambda stored: handle.save(step, stored, metadata, may_skip, guarded, check),
                    state,
                )
        finally:
            session.is_saving = False

    def _save_again(
        self, step: int, state: Any, metadata: _Metadata, *, is_scheduled: bool
    ) -> Save:
        """Replaces the checkpoint of `step` if the state has changed, or adds `metadata` to it."""
        session, handle = self._session, self._session.handle
        metrics, tags = metadata
        adds = bool(metrics) or not all(map(is_mark, tags))
        # The weights of a resumed step cannot be compared by themselves.
        is_asked_for = not is_scheduled and (not adds or step == self.saves.resumed_step)
        found = session.taken_apart.call(
            lambda stored: handle.compare(step, stored, not is_asked_for),
            session.store_once.for_save(handle.attempt or 0, step, state),
        )
        change, kept = Change(*found), None
        if not is_scheduled:
            kept = self.second_saves.make_room(step, change, is_asked_for=is_asked_for)
        # While gradients accumulate, the number may stay the same, and statistics of layers change.
        elif change.weights is not None and not self._gradients.waiting():
            raise InvalidError(
                f"step() was called again with step {step}, although {change.weights} has changed: "
                "count steps over all epochs. To replace the checkpoint of a step, call save()"
            )
        if kept is None:
            return handle.add_to_saved(step, metadata) or self._copy(
                step, state, metadata, False, None
            )
        metadata = ({**kept.metrics, **metrics}, [*dict.fromkeys([*kept.tags, *tags])])
        save = self._copy(step, state, metadata, False, None)
        handle.promote(step)  # The old checkpoint is in all tiers.
        if kept.is_pinned:
            handle.pin(step, True)
        return save

    def save_left_step(self) -> None:
        """Before a clean close: saves the state of a loop that the script has left in a step, or
        while a save was waiting for an update.
        """
        session, saved = self._session, self.saves.saved_step()
        left = self.left_step.take(self._restorer.newest_step, saved) or self._take_owed(saved)
        if left is None:
            return
        try:
            if (
                self.saves.newest is not None
            ):  # No tier may skip the step that the run resumes from.
                session.handle.end_with(saved)
                self._promote(saved)
            self.save(left.step, left.state, left.metrics, left_tags(saved))
        except FencedError:
            pass  # The newer start stores its own steps.
        except (InvalidError, RuntimeError) as error:  # The script may have freed its model since.
            if self._capacity.refusal:
                raise
            logger.warning(
                "step %d, in which the loop was left, is not saved: %s", left.step, error
            )

    def _take_owed(self, saved: int) -> Left | None:
        owed, self._owed = self._owed, None
        if owed is None or owed.at_close is None or self._restorer.newest_step <= saved:
            return None
        is_first = self._session.rank == min(self._session.settings["savers"])
        if is_first and self._gradients.updates() > self._updates_at_save:
            logger.warning(
                "training has ended at step %d with gradients that no optimizer has used. That "
                "step is saved for load and export, but the next start resumes from step %d. To "
                "resume from the last step, call save(step, state) after the loop",
                *(self._restorer.newest_step, saved),
            )
        return owed.at_close()

    def _check_cost(self) -> None:
        cost = self._default_cost
        if cost is not None and self._policy.is_default and cost.wants_look():
            cost.look(time.monotonic(), self._session.counters()["stall_seconds"])

    def _note_save(self, step: int) -> tuple[int, list[str]]:
        """`note_step` for a save. Also returns the tag of a step that may not have been trained."""
        number = self._checked(step)
        stop = self._restorer.after_stop
        reached = self._restorer.newest_step
        is_saved = self.saves.newest is not None and self.saves.newest.step == reached
        if is_saved and stop.may_be_untrained(number - reached) and self._session.is_usable:
            stop.step = reached
            self._keep_stop(reached, number)
        if stop.step is None and number == reached:
            stop.note_trained()  # The script confirms that its loop has got no further.
        if stop.step is None or number <= stop.step:
            return self.note_step(number), []
        self._restorer.newest_step = max(number, reached)
        return number, [stop_tag(stop.step)]

    def _keep_stop(self, stop: int, later: int) -> None:
        """No tier may skip the stop's step in favour of the `later` one."""
        savers = self._session.settings["savers"]
        if self._session.rank in savers:
            self._promote(stop)
        if self._session.rank == min(savers):
            logger.warning(
                "training has stopped at step %d, so the next start resumes from there, although "
                "the script now saves step %d. Put a final save into the loop's `else`. If the "
                "steps in between were trained, call step(%d, state) before the save",
                *(stop, later, later),
            )

    def stop_requested(self) -> bool:
        """See `Checkpointer.stop_requested`."""
        self.is_stop_checked = True
        stops = self._ranks_stop()
        self.has_stopped |= stops
        self._restorer.after_stop.note_check(stops, calls_step=self._steps > 0)
        return stops

    def stops_soon(self) -> bool:
        """`stop_requested` for a caller that can save any step, and saves this one if it is true.
        Several ranks stop within seconds, whatever `every` is.
        """
        asked = _stop.requested(self.listener)
        if not asked and self._session.world_size == 1:
            return False
        handle = self._session.handle
        step = self._restorer.newest_step
        # Several ranks stop at a step with a plan.
        may_stop = self._session.world_size == 1 or handle.plans_at(step)
        if self._update.waits() if may_stop else self._update.is_waiting:
            return False
        if self._policy.auto:
            own = handle.auto_stop_requested(step, asked)
        else:
            if self._session.world_size > 1:
                self._wait_before_plan(step)
            own = handle.stop_requested_soon(step, asked)
        return self._agreement.stops(step, own, is_unsure=handle.misses_plans())

    def expect_unsaved_steps(self) -> None:
        """`close` does not warn that training has got further than the newest checkpoint."""
        self._warns_of_unsaved = False

    def _ranks_stop(self) -> bool:
        asked = _stop.requested(self.listener)
        if self._session.world_size == 1:
            newest = self.saves.newest
            is_saved = newest is not None and newest.step >= self._restorer.newest_step
            asked = self._last_step.ends(asked, is_saved and not self._update.is_waiting)
        elif self._update.is_waiting:
            return False
        if self._session.opened is None:
            return asked and self._session.world_size == 1
        handle = self._session.handle
        step = self._restorer.newest_step
        if self._policy.auto:
            own = handle.auto_stop_requested(step, asked)
        else:
            own = handle.stop_requested(step, self._policy.every, asked)
        if not own and self._session.world_size == 1:
            return False
        is_unsure = handle.misses_plans() if self._policy.auto else handle.may_miss_stop()
        # This caller does not save when it stops, so a stop that was put off waits for a save.
        is_ready = not self._agreement.has_declined
        return self._agreement.stops(step, own, is_unsure=is_unsure, is_ready=is_ready)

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
        try:
            self._close_and_publish(timeout_s)
        finally:
            self._session.changes.undo()  # Last, so that no signal cuts the waits short.

    def _close_and_publish(self, timeout_s: float | None) -> None:
        self._restorer.missing.close()
        left = self._session.countdown(timeout_s)
        try:
            self._restorer.rank_check.close()
            newest = self._close(IDLE_SECONDS if timeout_s is None else timeout_s, left)
        except BaseException:
            if self._publisher is not None:
                self._publisher.close(0)
            raise
        if self._publisher is not None:
            if newest is not None and not newest.progress().skipped:
                stop = self._restorer.after_stop.step
                self._publisher.send(newest.step if stop is None else stop)
            self._publisher.close(left())

    def _close(self, timeout_s: float, left: Callable[[], float]) -> Save | None:
        """Closes the session. Returns the newest save, which is where it should be."""
        newest = self.saves.newest
        if newest is not None:
            self._send_to_all_tiers(newest)
        done = self._session.close(left, _ABORT_SECONDS, failed=False)
        self.warn_of_unsaved_steps()
        if newest is not None and newest.step > self.saves.resumed_step:
            self.best.was_closed()
        if not done:
            raise DeadlineError(not_there(newest, timeout_s))
        self._check_stored()
        self._report_stop()
        return newest

    def finish(self) -> None:
        """Waits and raises as `close` does, for a Checkpointer that was garbage-collected. The rank
        stays open, because the script may be opening the run again, which takes over its saves.
        """
        newest, left = self.saves.newest, self._session.countdown(None)
        if newest is None or not self._session.is_usable:
            return
        with contextlib.suppress(FencedError):
            self._send_to_all_tiers(newest)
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
        if self.has_stopped and saved and self._session.status.is_automatic:
            self._session.status.stopped(saved)

    def _send_to_all_tiers(self, last: Save) -> None:
        """No schedule applies to the last save of a job."""
        session, has_bucket = self._session, "object" in self._session.settings
        if session.nodes.has_own_agents or (session.world_size == 1 and session.settings["agent"]):
            session.handle.end_with(last.step)  # Agents of all releases know this request.
        elif session.rank in session.settings["savers"] and not (
            last.is_due_for_object if has_bucket else last.is_due_for_disk
        ):
            self._promote(last.step)  # Rank 0 follows, even if it closes much later.

    def _promote(self, step: int) -> None:
        try:
            self._session.handle.promote(step)
        except FencedError:
            pass  # The newer start stores its own steps.
        except TierkeepError as error:
            logger.warning("step %d may stay in memory: %s", step, error)

    def warn_of_unsaved_steps(self) -> None:
        """Logs a warning, on one rank, if training has got further than the newest checkpoint."""
        session, newest = self._session, self.saves.newest
        trained, saved = self._restorer.newest_step, self.saves.saved_step()
        is_first = session.rank == min(session.settings["savers"])
        if trained <= saved or not is_first or not self._warns_of_unsaved:
            return
        advice = self.advice
        if newest is not None and newest.step == trained and newest.progress().skipped:
            why = f"the last save was skipped ({newest.progress().skipped})"
            if session.world_size > 1 or not self._steps:
                advice = 'use busy="wait", or save it with a tag'
        elif self._attempted_step == trained:
            return  # The save has failed, and its error was reported.
        elif self._policy.auto:
            why = 'every="auto" does not know which step is the last'
        elif not self._steps:
            why, advice = "no save was due", "end the training at a step that `every` divides"
        elif newest is None:
            why = f"step() was called {self._steps} times and saved nothing"
            why += f": every={self._policy.every}"
        else:
            why = "no save was due at the last step"
        if session.advisor.way_in is _advice.WayIn.ATTACHED:
            advice = "stop the job with one Ctrl-C or SIGTERM"
        logger.warning(
            "training reached step %d, but the next start begins at step %d, because %s. To keep "
            "the last step, %s",
            *(trained, saved, why, advice),
        )

    def abort(self) -> None:
        """Closes within seconds, unless the newest step would end with the job. Raises nothing,
        because there is an exception already.
        """
        session = self._session
        session.begin_closing()
        _abort.note_error(session)
        self._restorer.missing.close()
        if self._publisher is not None:
            self._publisher.close(0)
        try:
            left = session.countdown(_ABORT_SECONDS)
            if session.opened is not None:
                session.opened.report_failure()
            self._restorer.rank_check.close()
            session.fence(_ABORT_SECONDS)
            # A failed restore is reported to the other ranks by the usual close.
            if session.may_leave_copies and not self._restorer.has_failed:
                session.close(None, _ABORT_SECONDS, failed=True)
            elif session.nodes.has_own_agents and self._has_step_to_store():
                self._store_and_close(self.saves.saved_step())
            else:
                session.close(left, _ABORT_SECONDS, failed=True)
        except TierkeepError as trouble:
            logger.error("closing the Checkpointer failed: %s", trouble)
        finally:
            session.changes.undo()

    def _has_step_to_store(self) -> bool:
        """The resumed step counts too, because an earlier start may have left it in RAM."""
        return self.saves.newest is not None or self.saves.resumed_step > 0

    def _store_and_close(self, step: int) -> None:
        """A scheduler kills the job's agents when its trainers exit, and may delete their RAM."""
        session = self._session
        idle, total = (
            session.countdown(None, _STORE_IDLE_SECONDS),
            session.countdown(_STORE_SECONDS),
        )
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

    def _is_due(self, step: int) -> bool:
        """Whether `every_minutes` allows to save `step`. All ranks get the same answer."""
        if not self._policy.pause_s:
            return True
        self._restorer.begin_if_new()
        has_paused = time.monotonic() - self._saved_at >= self._policy.pause_s
        own = self._session.handle.is_due(step, has_paused)
        # During an outage the core answers by this rank's clock, and agents do not report that.
        return self._agreement.saves(step, own, is_unsure=True)

    def note_step(self, step: int) -> int:
        """Checks `step`, and records that training has reached it."""
        number = self._checked(step)
        if number > self._restorer.newest_step:
            self._restorer.newest_step = number
            self._restorer.trainable.end_setup()
            self._restorer.after_stop.note_trained()
            if (handle := self._session.opened) is not None and number < 2**64:
                handle.note_step(number)
            self._session.note_progress()
        return number

    def _checked(self, step: int) -> int:
        try:
            number = operator.index(step)
        except TypeError:
            number = integer("step", step)
        if number < 0:
            raise InvalidError(f"step = {number}: must be 0 or more, the number of completed steps")
        if self._restorer.failed_step is not None:
            with self._session.advisor.applied():
                start_over = _advice.go_back(0)
            raise InvalidError(
                f"the restore of step {self._restorer.failed_step} failed, so this state does not "
                "continue the run, and a save would replace good checkpoints. Call restore again "
                f"with a state that fits, or start over at step 0 with {start_over}"
            )
        return number

    def _raise_if_failing(self) -> None:
        self._session.stager.raise_wrong_copy()
        self.saves.settle()
        if self.saves.failures >= self._policy.max_failures:
            raise self.saves.last_error or BugError("a save failed without an error")
