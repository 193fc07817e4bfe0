"""`Job`: one start of a training job, from the choice of its checkpoint to its exit.

It is all that an integration uses beside the public methods of its `Checkpointer`. The integration
translates its framework's hooks into these calls (docs/contributing/integrations.md):

    job = Job(ckpt)
    ...                                   # ckpt.restore, or `find` and `fill`
    job.start(step)
    for each step:
        action = job.after_step(step)
        if action is not Action.CONTINUE:
            ckpt.save(step, state)
        if action is Action.SAVE_AND_STOP:
            job.stop(step)                # or `end(stopped_at=step)`

# Invariants

- All ranks begin from the same step, and get the same action for each step.
- When the run goes back, the framework's later steps are abandoned with ours.
- A stopped job never looks finished: it exits with the code of a signal, unless the script has
  said beforehand that it handles the stop.
- Ctrl-C is a stop signal only from `start` until the end of the job.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, NoReturn, Protocol

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._job import decisions
from tierkeep._job.decisions import Action, Origin
from tierkeep._job.finder import Finder
from tierkeep._job.native import NativeRecord, NativeSteps, RollbackPoint, Start
from tierkeep._job.parts import HasParts
from tierkeep._job.signals import Stop
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._request import Request
from tierkeep._run import _rollback, _stop
from tierkeep._run._restorer import Tuned
from tierkeep._run.checks.base import Framework
from tierkeep._tierkeep import Found


class Saves(HasParts, Protocol):
    """The members of `Checkpointer` that a job uses."""

    def wait_all(self) -> None: ...
    def close(self) -> None: ...


class Facts(NamedTuple):
    """What is known about a job at one moment."""

    #: The run's URL or directory.
    run: str
    init_from: str | None
    allow_pickle: set[str]
    #: Whether the last `find` has carried out its `rollback_to`.
    goes_back: bool
    #: The steps whose data that request leaves out.
    skipped_steps: int
    #: The run from which the last `find` has branched, until the first save.
    parent: str | None
    has_saved: bool
    #: Whether this process has received a stop signal. Other ranks may not know yet.
    has_signal: bool


class Job(Finder):
    """Create it before the restore, on all ranks.

    Args:
        way_in: messages suggest fixes in the form that its users can apply.
        framework: how the warning about objects that the state lacks treats this framework.
        stop: for a callback that outlives the job. It gets the outcome.
        is_own_loop: the script decides when to restore and to close, so there is no `start`. It may
            handle a stop itself, by calling `stop_requested`.
        can_skip: the integration leaves out the data of `Facts.skipped_steps` (`loaders/skip.py`).
        begins_later: the integration calls `begin_steps`, because its framework or its script may
            clear the gradients or call `train()` between the restore and the first step.
    """

    def __init__(
        self,
        ckpt: Saves,
        way_in: WayIn = WayIn.RESTORE,
        *,
        framework: Framework | None = None,
        stop: Stop | None = None,
        is_own_loop: bool = False,
        can_skip: bool = False,
        begins_later: bool = False,
    ) -> None:
        super().__init__(ckpt)
        self._ckpt = ckpt
        self._stop, self._is_own_loop = stop or Stop(), is_own_loop
        self._stop.forget()
        self._session.advisor.way_in = way_in
        self._restorer.facts.framework = framework
        self._restorer.can_skip, self._restorer.begins_later = can_skip, begins_later
        self._schedule.listener.are_defaults = way_in is WayIn.ATTACHED
        if is_own_loop:
            self._schedule.listener.expect_ctrl_c()
        else:
            self._session.status.leave_to_job()
        #: Installs patches and hooks, and undoes them when the Checkpointer closes.
        self.changes = self._session.changes
        #: Collects a report from each rank, and gives all ranks the same answer.
        self.decide = self._session.decide
        #: Records whether each layer is in train or eval mode.
        self.modes = self._session.trainable.modes
        #: Puts the restored gradients and modes back.
        self.begin_steps = self._restorer.begin_steps
        #: For an integration that puts the random numbers back by itself: call it after that.
        self.put_seeds = self._restorer.put_seeds
        #: Without `begins_later`: call it when a restored loader continues within its epoch.
        self.continue_epoch = self._restorer.gradients.continue_epoch
        #: Checks a value of `rollback_to`, and returns the request for `find`.
        self.rollback = self._restorer.parse_rollback

    @property
    def facts(self) -> Facts:
        """Reading them changes nothing, and waits for no other rank."""
        session, restorer = self._session, self._restorer
        given = session.name, restorer.init_from, session.allow_pickle
        back = restorer.goes_back, restorer.skipped_steps, restorer.parent
        return Facts(*given, *back, restorer.script.has_saved, _stop.is_requested())

    # -- the beginning -----------------------------------------------------------------------

    def choose(
        self,
        found: Found | None,
        native: NativeSteps,
        *,
        request: _rollback.Rollback | None = None,
        starts_over: bool = False,
        record: NativeRecord | None = None,
    ) -> Start:
        """Chooses between the result of `find` and the framework's own newest checkpoint. All ranks
        call this.

        Args:
            request: the `rollback_to` that `find` was given.
            starts_over: the script has asked for `fresh=True` or `rollback=True`.
        """
        ours = None if found is None else found.step

        def follow_run(_: object) -> list[int] | None:
            if self._session.rank != 0:  # Without a process group, each rank judges by itself.
                return None
            back = self._rollback_point(ours or 0, request, starts_over)
            return None if back is None else native.abandon_after(back)

        left: list[int] | None = self.decide(None, follow_run)
        is_native, needs_native, earlier = record or NativeRecord()
        abandoned = {*earlier, *(left or ())}
        newest = native.newest(has_changed=left is not None)

        def judge(reports: list[int | None]) -> tuple[str, int]:
            origin = decisions.origin(ours, reports, is_native, needs_native, abandoned)
            steps = [ours] if origin is Origin.OURS else reports
            return origin.name, min(step or 0 for step in steps)

        name, step = self.decide(lambda: newest, judge)
        return Start(Origin[name], step, left)

    def _rollback_point(
        self, step: int, request: _rollback.Rollback | None, starts_over: bool
    ) -> RollbackPoint | None:
        if request is not None and self._restorer.goes_back:
            return RollbackPoint(request.step, str(request))
        if starts_over:
            return RollbackPoint(step, None)
        left = self._session.handle.abandoned_non_finite()
        return None if left is None else RollbackPoint(step, f"non-finite {left}")

    @outside_inference_mode
    def fill(
        self,
        found: Found | None,
        state: dict[str, Any],
        request: Request | None = None,
        *,
        shared: Callable[[Found], tuple[Found, Any]] | None = None,
        internal: Collection[str] = (),
        plan_rest: Callable[[], Callable[[], None]] = lambda: lambda: None,
    ) -> Restored | None:
        """The second half of `Checkpointer.restore`: fills the state that this rank will save.

        Args:
            shared: given `found`, returns another rank's shard, and the state that only it has.
            internal: keys of `state` with the integration's bookkeeping, not the user's settings.
            plan_rest: checks what the integration reads itself. Its result loads that, after the
                state is filled.
        """
        with self._session.advisor.applied():
            load_rest = plan_rest()
        # As in the frameworks, a model that starts from other weights may have a new head.
        restorer, request = self._restorer, (request or Request())._replace(partial_init=True)
        restorer.failed_step = None if found is None else found.step
        restorer.check(state, request)
        own = {key: state[key] for key in state if key not in internal}
        restorer.script.look(own)
        other = shared(found) if shared and found else None
        # An integration's object may stand for an optimizer, as that of DeepSpeed does.
        holders = {key: one for key, one in state.items() if hasattr(type(one), "tierkeep_tuned")}
        tuned = Tuned({**(other[1] if other else {}), **own, **holders}, load_rest)
        restored = restorer.restore(found, state, request, other, tuned)
        if found is None:
            load_rest()
        return restored

    def adopt(self, state: Any) -> None:
        """In place of `fill`, if the framework has loaded `state` from a checkpoint of its own."""
        self._restorer.prepare(state)

    def follow(self, shared: Any) -> None:
        """Names the models and optimizers that this rank trains, and that another rank saves."""
        self._restorer.gradients.shared = shared

    def start(self, resumed: int, *, is_finished: bool = False, takes_ctrl_c: bool = True) -> None:
        """Call it before the first step. From now on, a stop signal no longer kills the process.

        Args:
            resumed: the step that the job resumes from. It is logged unless it is 0.
            is_finished: no step is left to train, which is logged instead.
            takes_ctrl_c: whether the first Ctrl-C is a stop signal too, unless the script has
                chosen the signals.
        """
        if is_finished:
            self._session.status.finished(resumed)
            return
        if self._restorer.policy.capture == "overlap":
            self._saver.guarded.find(self._restorer.gradients.optimizers)
        self._schedule.listener.start()
        if takes_ctrl_c:
            self._schedule.listener.take_ctrl_c()
        if resumed and self._session.advisor.way_in is not WayIn.ATTACHED:  # The launcher says it.
            self._session.status.resumed(resumed)

    # -- each step ---------------------------------------------------------------------------

    def after_step(
        self,
        step: int,
        *,
        metrics: Mapping[str, float | None] | None = None,
        before: int | None = None,
        may_stop: bool = True,
        state: Callable[[], Any] | None = None,
    ) -> Action:
        """Decides about a step that has been trained. All ranks call this once for each step.

        Args:
            metrics: as in `Checkpointer.step`.
            before: the step of the last call, for an integration that saves in a later hook. It
                must then call `will_save`.
            may_stop: False if a signal is the framework's business.
            state: for a script's own loop. It returns what to save if this step is the last one.
        """
        schedule = self._schedule
        if self._is_own_loop:
            schedule.listener.take_ctrl_c()
            may_stop &= not schedule.is_stop_checked
        if state is not None:
            schedule.expect_metrics()
        if before is None:
            is_due = schedule.wants(step, metrics)
        else:
            is_due = schedule.is_scheduled(schedule.note_step(step), before)
        if may_stop and schedule.stops_soon():
            self._stop.has_happened = True
            return Action.SAVE_AND_STOP
        if not is_due and state is not None:
            self._closer.left_step.note_unsaved(self._restorer.newest_step, state, metrics)
        return Action.SAVE if is_due else Action.CONTINUE

    def will_save(self, *, may_skip: bool = False, is_slow: bool = False) -> None:
        """Tells more about the next save.

        Args:
            may_skip: it is only due by the schedule, so an outage may skip it.
            is_slow: the integration now begins slow preparations, which `every="auto"` must count.
        """
        if may_skip:
            self._schedule.allow_skip()
        if is_slow and self._restorer.has_begun:
            self._saver.begin_stall()

    def wait_for_copy(self) -> None:
        """Waits for the copy of `capture="overlap"`, as a guarded optimizer does."""
        self._saver.guarded.wait()

    # -- the end -----------------------------------------------------------------------------

    def stop(self, step: int, then: Callable[[], None] = lambda: None) -> NoReturn:
        """Stores `step`, which the integration has saved, calls `then`, and exits."""
        received = _stop.first_signal()
        self._begin_stop()
        if _is_interactive_ctrl_c(received):
            self._ckpt.wait_all()
            self._schedule.listener.release_ctrl_c()
            raise KeyboardInterrupt(f"step {step} is saved")
        self._ckpt.close()
        then()
        self._session.status.stopped(step)
        _stop.exit_with(decisions.exit_code(received), received or signal.SIGTERM)

    def _begin_stop(self) -> None:
        self._session.status.leave_to_job()
        if self._session.world_size > 1:
            _stop.ignore_repeats()  # torchrun signals all ranks when the first one exits.
        self._restorer.facts.expects_metric = False  # The first evaluation may be yet to come.

    def end(
        self,
        error: BaseException | None = None,
        *,
        stopped_at: int | None = None,
        is_finished: bool = False,
        then: Callable[[], None] = lambda: None,
    ) -> None:
        """Closes the job. Unlike `stop`, it also does so in a notebook.

        Args:
            error: has ended the training. The job then closes within seconds, and raises nothing.
            stopped_at: the saved step at which a signal has cut the training short. The job then
                exits, if `Stop.exits`.
            is_finished: no step is left to train.
            then: runs when the newest step is stored.
        """
        if error is not None:
            if self._session.is_usable:
                self._closer.abort()
            return
        received = _stop.first_signal()  # Closing forgets a Ctrl-C.
        if stopped_at is not None:
            self._begin_stop()
        self._closer.is_finished = is_finished
        self._ckpt.close()
        then()
        if stopped_at is not None:
            self._session.status.stopped(stopped_at)
            exits = self._stop.exits
        else:  # A Ctrl-C that came too late to stop the training still ends the script.
            is_handled = self._is_own_loop and self._schedule.is_stop_checked
            exits = received == signal.SIGINT and not is_handled
        if exits and _is_interactive_ctrl_c(received):
            raise KeyboardInterrupt
        if exits:
            _stop.exit_with(decisions.exit_code(received), received or signal.SIGTERM)


def _is_interactive_ctrl_c(received: int | None) -> bool:
    """A notebook or a prompt expects `KeyboardInterrupt`, and trains again afterwards."""
    return received == signal.SIGINT and hasattr(sys, "ps1")
