"""The run of this process, and the managers that may save to it.

# Invariants

- The run belongs to the manager of one folder, which each checkpoint names. No other manager is
  shown its steps.
- A native save always happens as it would without tierkeep.
- If a second manager may hold a part of the training state, only native steps are saved and
  resumed, because the second manager has no others.
- If native steps lack a part of the state, the run saves each of them too, and its own step is
  resumed even if a native one is newer.
- Otherwise, newer steps are abandoned only after the script has loaded an older one and trained on
  from there, by `--rollback-to`, or if the job keeps failing on a step with NaN or infinity.
- Each checkpoint lists the abandoned native steps that are still in the folder, and no start
  resumes from them. The first step after going back is saved, so that one checkpoint has the list.
- All ranks make the same calls here, as they do with their manager.
"""

from __future__ import annotations

import atexit
import json
import logging
import sys
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, TypeVar

from tierkeep._base._advice import WayIn
from tierkeep._base.settings._address import is_url
from tierkeep._job import decisions, edits, launcher, results, signals
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.decisions import Action, Origin
from tierkeep._job.job import Job
from tierkeep._job.managers import choice, plan, rollback
from tierkeep._job.managers.base import Manager
from tierkeep._job.managers.choice import Offer
from tierkeep._job.native import NativeRecord
from tierkeep._job.parts import parts_of
from tierkeep._run import _abort, _rollback
from tierkeep._run._atexit import failing_the_process
from tierkeep._state import _markers, _non_finite
from tierkeep._tierkeep import Found, fail_at_exit
from tierkeep.errors import InvalidError, MismatchError

logger = logging.getLogger("tierkeep")

T = TypeVar("T")

#: The key, in each saved state, of what `Run._store` records.
RECORD = "tierkeep:manager"

#: In place of a loaded step, if the script has deleted its checkpoints.
_NOTHING = -1


class _Saved(NamedTuple):
    step: int
    is_native: bool


class Run:
    """One opening of the run. All ranks create it together."""

    def __init__(self, asked: plan.Plan, first: Manager) -> None:
        self._plan = asked
        self.ckpt = Checkpointer(**_options(asked, first))
        self.job = Job(self.ckpt, WayIn.ATTACHED)
        self._session, self._restorer, self._schedule, self._saver, _ = parts_of(self.ckpt)
        self._schedule.listener.are_defaults = "stop_signals" not in asked.options
        self._restorer.facts.last_step_advice = None
        self._restorer.facts.is_packed = True
        self._begin()
        #: The request of `--rollback-to`, until the first step after it.
        self._pending: rollback.Pending | None = None
        request = self.job.rollback(launcher.rollback_to())
        if request is not None and self._restorer.is_pending(request):
            self._pending = rollback.Pending(request, self.ckpt)
        #: The folder of the manager that the run belongs to.
        self._folder: str | None = self._recorded("folder")
        self._has_met_owner = False
        #: The newest native step and its path, if this machine may be the only one that has it.
        self._local_native: tuple[int, Path] | None = None
        self._needs_native = False
        self._is_listening = False
        self._warned: set[str] = set()
        plan.claim()
        launcher.begin()
        # This runs before the Checkpointer's own handler, which was registered earlier.
        atexit.register(self._at_exit)

    def _begin(self, request: _rollback.Rollback | None = None) -> None:
        self._found = self.job.find(rollback_to=request)
        self._newest = None if self._found is None else self._found.step
        self._is_shown = False
        self._has_trained = False
        self._stored: _Saved | None = None
        #: The step that `wants` has last decided about, and the result.
        self._decided: int | None = None
        self._is_due = False
        self._stops = False
        #: The first step after a rollback. The abandoned steps count until it is durable.
        self._replacing: int | None = None
        #: The native steps that the run has gone back from, and that were not saved again since.
        self._abandoned: set[int] = set(json.loads(self._recorded("abandoned") or "[]"))
        #: Whether this start follows a rollback from a step with NaN or infinity.
        self._has_left_non_finite = False

    def _recorded(self, key: str) -> Any:
        return None if self._found is None else _markers.at(self._found.tree, RECORD, key)

    # -- resuming ----------------------------------------------------------------------------

    def meet(self, manager: Manager) -> None:
        """Chooses between the newest native step and ours, if the run is this manager's."""
        if manager.folder != self._folder:
            if self._pending is not None:
                self._pending.leave_folder(manager)
            return
        if self._pending is not None and not self._has_met_owner:
            needs_native = bool(self._recorded("needs_native"))
            newest = self._newest or 0
            self._begin(self._pending.clear_folder(manager, newest, needs_native=needs_native))
            self._has_met_owner = True
        if self._has_trained:  # The script starts again within this process.
            self._begin()
        if self._found is not None:
            self._has_met_owner = True
            self._choose(manager)
        if self._may_be_only_here(manager) and (last := manager.newest_native()) is not None:
            self._note_native(manager, last)

    def _choose(self, manager: Manager) -> None:
        needs_native = bool(self._recorded("needs_native"))
        native = rollback.ManagerSteps(manager, needs_native=needs_native)
        unusable = set(self._abandoned)
        if not manager.has_complete_steps and (newest := manager.newest_native()) is not None:
            unusable.add(newest)
        record = NativeRecord(self.is_found_native, needs_native, unusable)
        start = self.job.choose(self._found, native, record=record)
        self._is_shown = start.origin is Origin.OURS
        if start.abandoned is not None:
            self._abandoned.update(start.abandoned)
            self._has_left_non_finite = True

    @property
    def is_found_native(self) -> bool:
        """Whether the native save of the step to resume from had begun."""
        return bool(self._recorded("is_native"))

    def shown(self, manager: Manager) -> Found | None:
        """The checkpoint that `manager` presents as its newest, until training has passed it."""
        return self._found if self._is_shown and manager.folder == self._folder else None

    def found(self, manager: Manager) -> Found | None:
        """Our newest checkpoint of `manager` at this start, even if a native one is newer."""
        return self._found if manager.folder == self._folder else None

    def note_deletion(self, manager: Manager, step: int) -> None:
        """If the script deletes its newest step, whatever it trains next replaces ours."""
        if manager.folder == self._folder and self._newest is not None and step >= self._newest:
            self._is_shown = False
            _loaded[manager.folder] = _NOTHING

    def older(self, manager: Manager, step: int) -> Found | None:
        """A step that the script asks for by its number, and that is not a native one."""
        if manager.folder != self._folder or self._recorded("needs_native"):
            return None
        if not any(info.step == step and info.complete for info in self.ckpt.steps()):
            return None
        return self.job.reader().choose_for(self.ckpt.rank, step)

    # -- saving ------------------------------------------------------------------------------

    def wants(self, manager: Manager, step: int) -> bool:
        """Whether `save` needs the state of `step`. Call it at each step, once or more often."""
        if not self._accepts(manager, step):
            return False
        if step != self._decided:
            if self._stops:  # The other managers have now saved the last step too.
                self.stop()
            self._decided = step
            # A stop needs all managers. With several, it stays the framework's job.
            self._is_listening |= not self._needs_native
            if self._is_listening:
                self._schedule.listener.take_ctrl_c()
            action = self.job.after_step(step, may_stop=self._is_listening)
            self._stops = action is Action.SAVE_AND_STOP
            if self._is_listening and not self._stops and manager.is_preempted(step):
                self._stops = True
                _abort.end_with(self._session, step)  # All ranks wait for it, so none may skip it.
            self._is_due = action is Action.SAVE or step == self._replacing
        return self._is_due or self._stops

    def save(
        self,
        manager: Manager,
        step: int,
        state: Callable[[], dict[str, Any]],
        native: Callable[[], T],
        *,
        is_forced: bool = False,
    ) -> T:
        """Offers a step to both. `native` returns something true if the framework saves the step.

        Raises:
            SystemExit: the job was asked to stop, and the step is stored.
        """
        is_wanted = self.wants(manager, step)
        if manager.folder != self._folder or step != self._decided:
            return native()
        # A native save may take longer than the grace period.
        goes_first = is_forced or (self._stops and not self._needs_native)
        if goes_first:
            self._store(step, state, is_native=is_forced)
        result = native()
        if result:
            self._abandoned.discard(step)
        if result and self._may_be_only_here(manager):
            self._note_native(manager, step)
        is_due = bool(result) if self._needs_native else is_wanted
        is_due |= bool(result) and not manager.has_complete_steps
        if is_due and not goes_first:
            self._store(step, state, is_native=bool(result))
        elif result and not goes_first:
            self._store_if_non_finite(step, state())
        if self._stops and not self._needs_native:
            self.stop()
        return result

    def save_last(self, manager: Manager, step: int, state: Callable[[], dict[str, Any]]) -> None:
        """Stores the job's last step, after the framework has. A restart then trains nothing."""
        if self._accepts(manager, step):
            self._abandoned.discard(step)
            self._store(step, state, is_native=True)

    def save_before_exit(
        self, manager: Manager, step: int, state: Callable[[], dict[str, Any]]
    ) -> None:
        """After `save`, if the framework ends an unfinished job by itself."""
        has_step = self._stored is not None and self._stored.step == step
        if not has_step and self._accepts(manager, step):
            self._store(step, state, is_native=True)

    def _store_if_non_finite(self, step: int, state: dict[str, Any]) -> None:
        """A job may abort on such a native step before it offers another. The run can take it back
        from there only if it has that step too.
        """
        if self.job.decide(lambda: _non_finite.may_be_in(state), any):
            self._store(step, lambda: state, is_native=True)

    def _store(self, step: int, state: Callable[[], dict[str, Any]], *, is_native: bool) -> None:
        if self._stored is not None and self._stored.step == step:
            if not (is_native and self._stored.is_native):
                return
            self._saver.second_saves.replace(step)  # The script overwrites its native step.
        self._stored = _Saved(step, is_native)
        self._saver.begin_stall()
        record = {
            "folder": self._folder,
            "is_native": is_native,
            "needs_native": self._needs_native,
        }
        if self._abandoned:
            record["abandoned"] = json.dumps(sorted(self._abandoned))
        self.ckpt.save(step, {**state(), RECORD: record})
        if step == self._replacing:
            self._session.handle.promote(step)

    def _accepts(self, manager: Manager, step: int) -> bool:
        """Whether `step` of `manager` belongs into the run. If so, makes it the newest."""
        if step == 0:  # Initial or converted weights, which need not come from the trainer.
            return False
        is_first = not manager.has_offered
        manager.has_offered = True
        if not self._is_owner(manager, step):
            return False
        self._look_at_others(manager, is_first=is_first)
        loaded = _loaded.get(manager.folder)
        offer = choice.classify(step, self._newest, loaded)
        if offer is Offer.AGAIN:
            return self._has_trained
        if offer is Offer.BEHIND:
            if step != loaded:
                self.warn(
                    f"{self._plan.destination} has step {self._newest}, but the script has not "
                    "resumed from it, so tierkeep saves nothing up to that step. Restore the "
                    "manager's latest step, or give a new job a new path"
                )
            return False
        if self._pending is not None:
            self._pending.begin_training(manager, loaded)
            self._pending = None
            self._replacing = step
        if offer is Offer.ROLLBACK:
            self.warn(f"the job has gone back: tierkeep abandons its steps from {step} on")
            self._saver.second_saves.replace(step)
            self._replacing = step
            self._decided = None
            self._stored = None
        if offer is Offer.ROLLBACK or not self._has_trained:
            self._begin_training(manager, step, loaded)
        if not self._has_trained:
            launcher.train_further()
            self._announce(manager, loaded)
        _loaded.pop(manager.folder, None)
        self._has_trained = True
        self._newest = step
        self._found = None
        return True

    def _begin_training(self, manager: Manager, step: int, loaded: int | None) -> None:
        """`step` is the first one that continues `loaded`. Native steps from there on do not."""

        def later_steps(_: object) -> list[int]:
            if loaded is None:
                return []
            return [number for number in manager.native_steps() if number >= step]

        later = self.job.decide(None, later_steps)
        if self._has_left_non_finite or not self._abandoned.issuperset(later):
            self._replacing = step
        self._abandoned.update(later)
        _abort.watch(self._session)

    def _is_owner(self, manager: Manager, step: int) -> bool:
        if manager.folder == self._folder:
            return True
        has_better = manager.keeps_best and bool(_others(manager))
        if self._has_met_owner or has_better:
            return False
        if launcher.has_finished():
            note_later_stage(manager, step)
            return False
        if self._newest is not None and step <= self._newest:
            owner = f"the manager of {self._folder}" if self._folder else "another kind of job"
            raise InvalidError(
                f"{self._plan.destination} has step {self._newest} of {owner}, but this job saves "
                f"step {step} to {manager.folder}. To resume, configure the same folder as before. "
                "For a new job, give tierkeep a new path"
            )
        self._folder = manager.folder
        self._has_met_owner = True
        return True

    def _look_at_others(self, manager: Manager, *, is_first: bool) -> None:
        """A manager that only supplies pretrained weights has other steps, and never saves."""
        for other in _others(manager):
            if other.has_offered or (is_first and other.newest_native() == manager.newest_native()):
                self._needs_native = True
                self.warn(
                    f"the manager of {other.folder} may hold a part of the training state, so "
                    f"tierkeep saves only the steps that {manager.folder} gets anyway. If that one "
                    "has the whole state, name it in the script: tierkeep.attach(RUN, folder=...)"
                )

    def _announce(self, manager: Manager, loaded: int | None) -> None:
        if self.ckpt.rank != 0:
            return
        origin = None
        if loaded not in (None, _NOTHING):
            is_ours = self._is_shown and loaded == self._newest
            is_native = not is_ours and loaded == manager.newest_native()
            origin = f"its own step {loaded}" if is_native else f"step {loaded}"
        launcher.announce(manager.name, origin, self._plan.destination)

    def warn(self, text: str) -> None:
        """Logs each text once, on the first rank."""
        if self.ckpt.rank == 0 and text not in self._warned:
            self._warned.add(text)
            logger.warning("%s", text)

    # -- ending ------------------------------------------------------------------------------

    def stop(self) -> NoReturn:
        """Exits, because the script would take a half-trained model for finished."""
        self._forget()
        self.job.stop(self._decided or 0, self._wait_for_native_saves)

    def _wait_for_native_saves(self) -> None:
        for manager in list(_managers):
            manager.wait()
        # torchrun kills the other ranks soon after the first one has exited.
        self.job.decide(None, lambda _: None)

    def leave(self, manager: Manager) -> None:
        """Closes the run with the manager that has saved to it, or that should have."""
        has_edits = bool(self._restorer.new_settings.edits)
        if (manager.has_offered or has_edits) and manager.folder == self._folder:
            self.close(sys.exc_info()[1])

    def close(self, error: BaseException | None) -> None:
        """Waits for the durable tiers, unless `error` ends the job."""
        self._forget()
        is_clean = _abort.is_success(error)
        loaded = _loaded.get(self._folder or "", _NOTHING)
        if is_clean and not self._has_trained and loaded != _NOTHING:
            self._session.status.untrained(loaded)
            try:
                edits.report(self.job, loaded, is_finished=not self.job.facts.has_signal)
            except MismatchError:
                self.ckpt.close()
                fail_at_exit()  # The manager may be closing in `__del__`, which ignores errors.
                raise
        if is_clean:
            self._report_result()
        self.ckpt.__exit__(None, error, None)
        if is_clean and self._has_met_owner:
            launcher.finish()
        elif is_clean and _loaded:
            launcher.finish_reading()
        if self._has_trained:
            _closed_folders.add(self._folder)

    def _may_be_only_here(self, manager: Manager) -> bool:
        """Several hosts need a shared folder, which outlives them."""
        is_local = self.ckpt.world_size == 1 and not is_url(manager.folder)
        return launcher.is_launched() and is_local and manager.has_portable_steps

    def _note_native(self, manager: Manager, step: int) -> None:
        self._local_native = step, Path(manager.folder, manager.name_of(step))

    def _report_result(self) -> None:
        """Lets the launcher store the last native step if the run lacks it. Orbax does not say
        which step is the last, and by now the script may have changed or freed its state.
        """
        if self._local_native is None:
            return
        step, path = self._local_native
        ours = self._stored or _Saved(self.ckpt.latest_step() or 0, self.is_found_native)
        kept = [path.name]
        origin = decisions.origin(ours.step, [step], ours.is_native, abandoned=self._abandoned)
        if origin is Origin.OURS:
            kept = []  # This replaces the result of an earlier end.
        results.begin(self.ckpt, ours.step, path.parent, results.Output(["*"]), outdated=["*"])
        results.end(ours.step, results.Output(["*"], kept))

    def _at_exit(self) -> None:
        if self._session.is_usable:
            with failing_the_process():
                self.close(getattr(sys, "last_value", None))

    def _forget(self) -> None:
        global _run
        _run = None
        atexit.unregister(self._at_exit)


_run: Run | None = None

#: The managers that can write, and are not closed.
_managers: weakref.WeakSet[Manager] = weakref.WeakSet()

#: Maps folders to the step that the script has loaded since it last trained.
_loaded: dict[str, int] = {}

#: The folder of a manager that has trained with the run and has closed it.
_closed_folders: set[str | None] = set()


def join(manager: Manager) -> None:
    """Makes a manager known, and opens the run with the first one. All ranks call this."""
    global _run
    asked = plan.current()
    if asked is None or asked.folder not in (None, manager.folder):
        return
    if _closed_folders and manager.folder not in _closed_folders:
        return  # A later stage, such as an export.
    if _run is None:
        _run = Run(asked, manager)
    _managers.add(manager)
    _run.meet(manager)


def is_open_as(rank: int, world_size: int) -> bool:
    """Whether this process has the run open with these numbers."""
    return _run is not None and (_run.ckpt.rank, _run.ckpt.world_size) == (rank, world_size)


def give_up_rank() -> None:
    """Closes the run as a failed job does, so that another process can take this rank."""
    if _run is not None:
        _run.close(InvalidError("the ranks have new numbers"))


def of(manager: Manager) -> Run | None:
    """The open run, if `manager` has joined it."""
    return _run if manager in _managers else None


def leave(manager: Manager) -> None:
    """The framework has closed `manager`."""
    run = of(manager)
    _managers.discard(manager)
    if run is not None:
        run.leave(manager)


def note_load(manager: Manager, step: int) -> None:
    """The script has loaded `step`, a native one or ours."""
    _loaded[manager.folder] = step


def note_later_stage(manager: Manager, step: int) -> None:
    """`manager` saves without tierkeep. One step may be an export, but more are a training run."""
    is_later = manager.folder not in _closed_folders and (
        _closed_folders or launcher.has_finished()
    )
    asked = plan.current()
    if not is_later or asked is None or asked.folder is not None or manager.has_adapter:
        return
    if manager.first_late_step is None:
        manager.first_late_step = step
    if step != manager.first_late_step:
        launcher.warn_unprotected(
            f"the run belongs to an earlier stage of this job, and not to {manager.folder}: start "
            "each stage by itself, with a path of its own"
        )


def leave_to_adapter(manager: Manager) -> None:
    """The manager saves through one of tierkeep's adapters, to a run of its own."""
    launcher.refuse_rollback("a manager that saves through an adapter: let it load the older step")
    manager.has_adapter = True
    if _run is not None:
        _run.close(None)
    launcher.begin()
    launcher.announce_own(manager.folder, "adapter")
    launcher.finish()


def _others(manager: Manager) -> list[Manager]:
    return [it for it in _managers if it.folder != manager.folder and not it.keeps_best]


def _options(asked: plan.Plan, manager: Manager) -> dict[str, Any]:
    stop_signals = signals.defaults(with_sigterm=not manager.handles_sigterm())
    return {"stop_signals": stop_signals, **asked.options}
