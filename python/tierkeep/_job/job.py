"""`Job`: one start of a training job, from its first step to its exit.

An adapter translates its framework's hooks into these calls, and saves if the action is to save:

    job = Job(ckpt, driver(ckpt))
    ...                                   # restore, with `begin` if there are native steps
    job.report_start(step)
    job.listen()
    job.take_ctrl_c()
    for each step:
        action = job.after_step(step)
        if action is not Action.CONTINUE:
            ckpt.save(step, state)
        if action is Action.SAVE_AND_STOP:
            job.stop(step)                # or let the framework's loop end, and call `end`

# Invariants

- All ranks begin from the same step, and get the same action for each step.
- When the run goes back, the framework's later steps are abandoned with ours.
- A stopped job never looks finished: it exits with the code of a signal, unless the script has
  shown that it knows of the stop (`unfinished.py`).
- Ctrl-C is a stop signal only from `take_ctrl_c` until `release_ctrl_c` or the end of the job.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn, Protocol

from tierkeep._cluster.ranks import group
from tierkeep._job import decisions, unfinished
from tierkeep._job.decisions import Action, Origin
from tierkeep._job.native import NativeRecord, NativeSteps, RollbackPoint, Start
from tierkeep._run import _stop
from tierkeep._run._driver import Driver
from tierkeep._run._rollback import Rollback

#: The exit code of a job that SIGTERM has stopped.
TERMINATED = decisions.exit_code(signal.SIGTERM)
#: The same for Ctrl-C.
INTERRUPTED = decisions.exit_code(signal.SIGINT)


class Saves(Protocol):
    """The public members of `Checkpointer` that a job uses."""

    @property
    def rank(self) -> int: ...
    @property
    def world_size(self) -> int: ...
    def wait_all(self) -> None: ...
    def close(self) -> None: ...


class Job:
    """Create it before the restore, on all ranks.

    Args:
        has_default_signals: the Checkpointer's `stop_signals` are the adapter's choice and not the
            script's, so Ctrl-C may be added to them.
        is_own_loop: the script decides when to restore and to close, so these calls go on
            reporting what this start does.
    """

    def __init__(
        self,
        ckpt: Saves,
        driver: Driver,
        *,
        has_default_signals: bool = False,
        is_own_loop: bool = False,
    ) -> None:
        self._ckpt = ckpt
        self._driver = driver
        self._has_default_signals = has_default_signals
        self._status = driver.status
        if not is_own_loop:
            self._status.leave_to_job()
        #: The stop signal at the time of `end`. Closing forgets a Ctrl-C.
        self._received: int | None = None
        self._ctrl_c: contextlib.ExitStack | None = None
        #: Our handler of SIGTERM, if the framework is going to replace it.
        self._sigterm: Any = None

    # -- the beginning -----------------------------------------------------------------------

    def begin(
        self,
        ours: int | None,
        native: NativeSteps,
        *,
        request: Rollback | None = None,
        starts_over: bool = False,
        record: NativeRecord | None = None,
    ) -> Start:
        """Chooses between our step and the framework's. All ranks call this after `Driver.find`.

        Args:
            ours: the step that `find` has returned.
            request: the `rollback_to` that `find` was given.
            starts_over: the script has asked for `fresh=True` or `rollback=True`.
        """

        def follow_run(_: object) -> list[int] | None:
            if self._ckpt.rank != 0:  # Without a process group, each rank judges by itself.
                return None
            back = self._rollback_point(ours or 0, request, starts_over)
            return None if back is None else native.abandon_after(back)

        left: list[int] | None = self._driver.decide(None, follow_run)
        is_native, needs_native, earlier = record or NativeRecord()
        abandoned = {*earlier, *(left or ())}
        newest = native.newest(has_changed=left is not None)

        def choose(reports: list[int | None]) -> tuple[str, int]:
            origin = decisions.origin(ours, reports, is_native, needs_native, abandoned)
            steps = [ours] if origin is Origin.OURS else reports
            return origin.name, min(step or 0 for step in steps)

        name, step = self._driver.decide(lambda: newest, choose)
        return Start(Origin[name], step, left)

    def _rollback_point(
        self, step: int, request: Rollback | None, starts_over: bool
    ) -> RollbackPoint | None:
        if request is not None and self._driver.goes_back:
            return RollbackPoint(request.step, str(request))
        if starts_over:
            return RollbackPoint(step, None)
        left = self._driver.abandoned_non_finite()
        return None if left is None else RollbackPoint(step, f"non-finite {left}")

    def report_start(self, step: int) -> None:
        """Tells the user from which step the job resumes, if that is not 0."""
        if step:
            self._status.resumed(step)

    def report_finished(self, step: int) -> None:
        """Tells the user that this start trains nothing."""
        self._status.finished(step)

    def report_untrained(self, step: int) -> None:
        """The same at the end of a script that has loaded `step`, and whose limit is unknown."""
        self._status.untrained(step)

    def listen(self) -> None:
        """Installs the signal handlers before the first `after_step` does."""
        self._driver.listen()

    def take_ctrl_c(self) -> None:
        """Makes the first Ctrl-C a stop signal, unless the script has chosen the signals."""
        if self._ctrl_c is None:
            self._ctrl_c = contextlib.ExitStack()
            self._ctrl_c.enter_context(self._driver.stopping_at_ctrl_c(self._has_default_signals))

    def listen_before_framework(self, leave: int | None) -> None:
        """`listen` for a framework that installs handlers of its own. It gets the signal `leave`,
        unless the script handles or ignores that. Call `take_sigterm_back` afterwards.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        left = leave if leave is not None and _stop.is_free(leave) else None
        self.listen()
        if left is not None:
            signal.signal(left, signal.SIG_DFL)
        if _stop.is_ours(signal.SIGTERM):
            self._sigterm = signal.getsignal(signal.SIGTERM)

    def take_sigterm_back(self) -> None:
        """Replaces the framework's handler, which would exit without a save."""
        if self._sigterm is not None:
            signal.signal(signal.SIGTERM, self._sigterm)
            self._driver.watch_for_dead_ranks()

    def release_ctrl_c(self) -> None:
        """Lets Ctrl-C interrupt the script again."""
        ctrl_c, self._ctrl_c = self._ctrl_c, None
        if ctrl_c is not None:
            ctrl_c.close()

    # -- each step ---------------------------------------------------------------------------

    def after_step(
        self,
        step: int,
        *,
        metrics: Mapping[str, float | None] | None = None,
        before: int | None = None,
        may_stop: bool = True,
        is_preempted: Callable[[], bool] | None = None,
        may_accumulate: bool = False,
    ) -> Action:
        """Decides about a step that has been trained. All ranks call this once for each step.

        Args:
            metrics: as in `Checkpointer.step`.
            before: the step of the last call, for an adapter that saves in a later hook. It must
                then call `Driver.allow_skip` itself.
            may_stop: False if a signal is the framework's business.
            is_preempted: whether the framework's ranks have agreed to stop.
            may_accumulate: the script may accumulate gradients over several steps, so a save or a
                stop waits for the update.
        """
        if before is None:
            is_due = self._driver.wants(step, metrics, may_accumulate=may_accumulate)
        elif may_accumulate:
            is_due = self._driver.is_due_at_update(self._driver.note_step(step), before)
        else:
            is_due = self._driver.is_scheduled(self._driver.note_step(step), before)
        if may_stop and self._is_asked_to_stop(step, is_preempted):
            return Action.SAVE_AND_STOP
        return Action.SAVE if is_due else Action.CONTINUE

    def _is_asked_to_stop(self, step: int, is_preempted: Callable[[], bool] | None) -> bool:
        if self._driver.stops_soon():
            return True
        if is_preempted is None or not is_preempted():
            return False
        self._driver.end_with(step)  # All ranks wait for it, so none may skip it.
        return True

    @property
    def has_signal(self) -> bool:
        """Whether this process has received a stop signal. Other ranks may not know yet."""
        return _stop.is_requested()

    # -- the end -----------------------------------------------------------------------------

    def stop(self, step: int, wait: Callable[[], None] | None = None) -> NoReturn:
        """Stores `step`, which the adapter has saved, and exits. `wait` runs in between."""
        received = _stop.first_signal()
        self._status.leave_to_job()
        if self._ckpt.world_size > 1:
            _stop.ignore_repeats()  # torchrun signals all ranks when the first one exits.
        self._driver.best.may_be_misspelt = False  # The first evaluation may be yet to come.
        if _is_interactive_ctrl_c(received):
            self._ckpt.wait_all()
            self.release_ctrl_c()
            raise KeyboardInterrupt(f"step {step} is saved")
        self._ckpt.close()
        if wait is not None:
            wait()
        self._status.stopped(step)
        _stop.exit_with(decisions.exit_code(received), received or signal.SIGTERM)

    def stop_if_interrupted(self, step: int) -> None:
        """After the last step: a Ctrl-C that came during it must still end the script."""
        if _stop.first_signal() == signal.SIGINT:
            self.stop(step)

    def end(self) -> int:
        """Closes the job of a trainer, whose loop returns to the script also after a stop. Returns
        the exit code for that case.
        """
        self._received = _stop.first_signal()
        self._ckpt.close()
        self.release_ctrl_c()
        return decisions.exit_code(self._received)

    def guard_unfinished(self, step: int, run: str, owners: Iterable[object]) -> None:
        """After `end`, if a signal has cut the training short. `owners` can write the model."""
        self._status.stopped(step)
        if _is_interactive_ctrl_c(self._received):
            raise KeyboardInterrupt(f"step {step} is saved")
        unfinished.guard(run, owners, decisions.exit_code(self._received))

    def exit_if_interrupted(self) -> None:
        """After `end` otherwise: a Ctrl-C that came too late to stop training ends the script."""
        if _is_interactive_ctrl_c(self._received):
            raise KeyboardInterrupt
        if self._received == signal.SIGINT:
            exit_with(INTERRUPTED)


def _is_interactive_ctrl_c(received: int | None) -> bool:
    """A notebook or a prompt expects `KeyboardInterrupt`, and trains again afterwards."""
    return received == signal.SIGINT and hasattr(sys, "ps1")


def of_first_rank(ckpt: Saves, seen: Any) -> Any:
    """Each node may have an output folder of its own, so all ranks use what the first one sees."""
    return group.of_first_rank("trainer", seen) if ckpt.world_size > 1 else seen


def train_again() -> None:
    """The script trains again after a stop, so only a new signal stops it."""
    _stop.forget()


def exit_with(code: int) -> NoReturn:
    """Exits with the result of `Job.end`, where no script would look at the stop."""
    raise SystemExit(code)


def name_termination(error: BaseException) -> None:
    """For a framework that answers SIGTERM with a bare `SystemExit`, which means success."""
    if isinstance(error, SystemExit) and not error.args:
        error.code = TERMINATED


def is_success(error: BaseException | None) -> bool:
    """Whether a script that ends with `error` exits with 0."""
    return error is None or (isinstance(error, SystemExit) and not error.code)


def has_native_sigterm_handler() -> bool:
    """Whether code outside Python handles SIGTERM, as JAX's preemption service does."""
    has_python_handler = signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
    return not has_python_handler and not _stop.is_free(signal.SIGTERM)


def is_among(number: int, stop_signals: Iterable[str | int] | None) -> bool:
    """Whether the script has named this signal."""
    return number in (_stop.numbers(stop_signals) or ())


def default_signals(*, with_sigterm: bool = True) -> list[int]:
    """The stop signals for a script that has named none. They include those that a batch script
    ignores for the sake of its launcher.
    """
    signals = set(_stop.with_ignored() or _stop.defaults())
    if not with_sigterm:
        signals.discard(signal.SIGTERM)
    return sorted(signals)
