"""`Restorer`: how a start of one rank begins, from a checkpoint or from nothing.

This module owns `restore`, and the errors that must come before the first training step. It does
not own how a state is filled (`_restore`), nor saves (`_saver`), nor warnings (`checks`).

# Invariants

- `fill` is the only code that restores a checkpoint of this run, also for adapters.
- After a restore that failed, every save is refused, because it would replace good checkpoints with
  a state that does not continue them.
- If a saving rank closes after that, the others get its error from their restore or their saves.
- A run that has checkpoints goes on only after a call of `restore`, or with `fresh=True`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import numbers
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar

from tierkeep._base import _advice, _status
from tierkeep._base._facts import Restored
from tierkeep._base._notes import add_note
from tierkeep._base.settings._checks import count
from tierkeep._restore import _gradients
from tierkeep._restore._builder import collector_paused, without_tensors
from tierkeep._restore._plan import RestoreOptions, planned
from tierkeep._restore._request import Request
from tierkeep._restore._trainable import Repeats
from tierkeep._run import _abort, _early, _rollback
from tierkeep._run._branch import Branch, is_of_other_tool
from tierkeep._run._kept import KeptSteps
from tierkeep._run._left_step import AfterStop, stopped_at
from tierkeep._run._new_settings import NewSettings
from tierkeep._run._policy import Policy
from tierkeep._run._saves import Saves
from tierkeep._run._session import FENCE_SECONDS, Session
from tierkeep._run._sources import Sources, is_newest_of_job
from tierkeep._run.checks import Checks
from tierkeep._run.checks.base import Check, Facts
from tierkeep._state import _rng, _tree
from tierkeep._state._paths import Exclude, Include
from tierkeep._state._script import Script, Values, split_record
from tierkeep._state.torch import _fsdp1, _late_ddp, _loader_start, _metrics
from tierkeep._state.torch._gradients import Gradients
from tierkeep._tierkeep import Found, split_path
from tierkeep.errors import CheckpointNotFoundError, InvalidError, TierkeepError

logger = logging.getLogger("tierkeep")

P = ParamSpec("P")
T = TypeVar("T")

#: The tag of the step at which `Loop.finish` has ended a run.
FINISHED = "tierkeep:finished"


class Part(NamedTuple):
    """A state, and the shard to fill it from."""

    found: Found
    state: Any
    restore_options: RestoreOptions


class Tuned(NamedTuple):
    """The optimizers and schedulers whose settings a restore compares with the script's."""

    #: A state that contains them.
    state: Any
    #: Loads those that the restore does not load itself.
    load: Callable[[], None] = lambda: None


@collector_paused()
def fill(
    parts: Sequence[Part],
    run: str,
    threads: int | None,
    script: Script | None = None,
    finish: Callable[[Values], Callable[[str], bool]] | None = None,
) -> Restored:
    """Restores parts of one checkpoint of `run`, and logs the warnings. Nothing changes unless all
    parts fit. The result has the state of the last part. `finish` gets the recorded settings after
    all objects have loaded, and is `NewSettings.restored`.
    """
    found = parts[-1].found
    plans = [planned(part.found, part.state, part.restore_options) for part in parts]
    record = plans[-1][0].record
    for plan, _ in plans:
        plan.context.copies.state = [other.state for other in parts]
        plan.name = f"step {found.step} of {run}"
        plan.loads.group = [other.loads for other, _ in plans]
        if script is not None:
            plan.is_new = lambda keys: script.is_new(keys, record)
        plan.check()
    for plan, _ in plans if len(plans) > 1 else ():
        plan.load_objects(threads)  # An object may refuse, so all load before any weights change.
    reads = [plan.fill(threads) for plan, _ in plans]
    state = [make() for _, make in plans][-1]
    for plan, _ in plans[:-1]:  # Under DDP, a rank has its own scheduler for a shared optimizer.
        plans[-1][0].optimizers.put_rates_of(plan.optimizers)
    recorded: Values = {}
    for plan, _ in reversed(plans):  # The record of a shared optimizer is in the shard that has it.
        recorded.update(plan.record.settings() if plan.record else {})
    is_handled = finish(recorded) if finish else None
    if script is not None:
        script.restored(state, record, is_handled)
    for plan, _ in plans:
        plan.report()
    damaged = tuple(message for _, messages in reads for message in messages)
    return Restored(found.step, found.attempt, reads[0][0], state, found.meta, damaged)


def _no_meta() -> dict[str, Any]:
    return {"metrics": {}, "tags": (), "saved_unix_ms": 0}


def _advising(
    method: Callable[Concatenate[Restorer, P], T],
) -> Callable[Concatenate[Restorer, P], T]:
    """Spells the advice in the method's errors and warnings for the session's way in."""

    @functools.wraps(method)
    def wrapper(self: Restorer, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self._session.advisor.applied():
            return method(self, *args, **kwargs)

    return wrapper


class Restorer:
    """Begins a run or resumes it. The last arguments are those of `Checkpointer`."""

    def __init__(
        self,
        session: Session,
        saves: Saves,
        policy: Policy,
        fresh: bool,
        init_from: str | None,
        resume_from: str | None = None,
        resume_step: int | None = None,
    ) -> None:
        resume_step = count("resume_step", resume_step)
        if resume_from is None and resume_step is not None:
            raise InvalidError("resume_step is the step of resume_from: pass both")
        if resume_from is not None and (fresh or init_from is not None):
            raise InvalidError(
                "resume_from continues a run, while fresh=True and init_from start at step 0: "
                "pass only one of them"
            )
        self.resume_from, self._resume_step = resume_from, resume_step
        self._session, self.policy, self.init_from = session, policy, init_from
        #: From `find` on, if `resume_from` names no other tool's checkpoint.
        self.branch: Branch | None = None
        self.saves = saves
        #: Whether the job will leave out data if a rollback asks for that.
        self.can_skip = False
        #: The steps whose data it must leave out after the last `find`.
        self.skipped_steps = 0
        #: Whether only a save of the next step makes a branch or such a skip last.
        self.owes_first_step = False
        self._fresh = self._was_fresh = fresh
        self.has_begun = False
        #: Whether the last `find` has carried out its `rollback_to`.
        self.goes_back = False
        # Whether `check_begun` has looked for checkpoints of this run.
        self._looked = False
        # Whether loading `resume_from` has begun and not succeeded.
        self._lacks_source = False
        #: The newest step that was restored, or given to `step` or `save`.
        self.newest_step = 0
        #: The step of a restore that has begun and not succeeded. `save` refuses while it is set.
        self.failed_step: int | None = None
        self.gradients = Gradients(session.changes)
        #: Gives the restored gradients to their parameters.
        self._put_gradients: Callable[[], None] | None = None
        # The states of the generators that a branch has seeded otherwise than its parent.
        self._reseeded: dict[str, Any] = {}
        self._metrics: _metrics.Saved = {}
        #: Whether the job will call `begin_steps`. If not, a restore puts everything back at once.
        self.begins_later = False
        #: For `_job/loop/stages.py`: the last loop if it is complete, what goes around the second
        #: half of `Checkpointer.restore`, and whether that restores the end of an earlier loop.
        self.ended_stage: Any = None
        self.around_fill: Callable[..., Restored | None] = lambda found, fill: fill(found)
        self.is_past_stage = False
        #: The last step of the earlier loop that the state has, and the step that the run is at.
        self.past_stage_steps: tuple[int, int] | None = None
        self.script = Script(session.rank, session.world_size, session.trainable, self.gradients)
        self.new_settings = NewSettings(self.script, session.rank, session.world_size)
        self.sources = Sources(session, self.script)
        session.advisor.used = self.script.rollbacks
        self.after_stop = AfterStop(self.gradients.updates)
        self.kept = KeptSteps(session.settings)
        self.facts = Facts(session, policy, saves, self.kept, self.script, init_from)
        self.checks = Checks(self.facts)

    @property
    def parent(self) -> str | None:
        """The run from which the last `find` has branched, until the first save."""
        return self.resume_from if self.branch and self.branch.found else None

    @property
    def has_failed(self) -> bool:
        """Whether a restore has begun and not succeeded, so that this rank cannot save."""
        return self.failed_step is not None or self._lacks_source

    # -- filling a state ---------------------------------------------------------------------

    @_advising
    def check(self, state: Any, request: Request) -> None:
        """Refuses a state that cannot be restored, or cannot be saved later."""
        if isinstance(state, numbers.Number | str | bytes | os.PathLike):
            raise InvalidError(
                f"restore({state!r:.200}): the first argument must be the state to fill, as in "
                'restore({"model": model}). Choose a step with restore(state, step=...), and a run '
                "with Checkpointer(path)"
            )
        _tree.leaves(state, tensors=False)  # Refuses cycles and excessive depth.
        _loader_start.defer(state)
        session = self._session
        session.place_near(state)
        session.wait_for_copy(FENCE_SECONDS)
        if request.is_training_state:
            _fsdp1.check_savers(state, session.settings["savers"], session.world_size)
            with _loader_start.skipping_unstarted(state):
                _early.examine(session, state)

    def restore_options(self, request: Request) -> RestoreOptions:
        """The request with the facts about this job that a plan needs."""
        session = self._session
        what = (request.rename, Include(request.include), request.strict)
        job = (session.settings["savers"], session.allow_pickle, Exclude(request.exclude))
        return RestoreOptions(
            *what, *job, session.rank, session.world_size, request.cast, request.grow
        )

    @_advising
    def restore(
        self,
        found: Found | None,
        state: Any,
        request: Request,
        shared: tuple[Found, Any] | None = None,
        tuned: Tuned | None = None,
    ) -> Restored | None:
        """Fills `state` from `found`, or else from `init_from` or `resume_from`. `shared` is
        another rank's shard, with more state to fill from it.
        """
        tuned = tuned or Tuned(state)
        self.new_settings.look(tuned.state)
        if request.is_training_state:
            is_new_run = found is None and self.resume_from is None
            self._session.trainable.look(state, is_new_run=is_new_run)
        with contextlib.nullcontext() if request.read_only else self._failing_together():
            if found is None:
                restored = self._start_new(state, request)
            else:
                restored = self._resume(found, state, request, shared, tuned)
            _loader_start.defer(state)
            if not request.read_only:
                self.failed_step, self._lacks_source = None, False
            if request.is_training_state:
                self._begin_training(state, restored.state if restored else state, request)
                if found and self._session.status.is_automatic and not self.is_past_stage:
                    self._session.status.resumed(found.step)
            if self.begins_later:  # The job may have no step left.
                _metrics.fill(self.gradients.modules, self._metrics)
            else:
                self._put_back()
            if self.gradients.put_again is not None:
                _loader_start.defer(state, self.gradients.continue_epoch)
        return restored

    @contextlib.contextmanager
    def _failing_together(self) -> Iterator[None]:
        """Reports a failed restore to the other ranks, and raises if one of theirs has failed."""
        session, handle = self._session, self._session.opened
        if session.world_size == 1 or handle is None:
            yield
            return
        handle.set_refusal(None)
        try:
            yield
        except Exception as error:
            if self.has_failed:
                why = f"rank {session.rank} could not restore ({type(error).__name__}): {error}"
                handle.set_refusal(why.encode(errors="replace").decode())
            raise
        # Only now, because a rank's own error says more.
        if (refusal := handle.refusal()) is not None:
            # Not a MismatchError, which promises an unchanged state.
            raise InvalidError(f"this job cannot continue, because {refusal}")

    def _resume(
        self,
        found: Found,
        state: Any,
        request: Request,
        shared: tuple[Found, Any] | None,
        tuned: Tuned,
    ) -> Restored:
        session, undo = self._session, contextlib.ExitStack()
        is_resume = request.is_training_state
        repeats = Repeats(session.trainable, request.rename, undo) if is_resume else None
        options = self.restore_options(request)._replace(undo=undo, repeats=repeats)
        if not request.read_only:
            self.failed_step = found.step
            self._note_source(found)
            self.checks.run(Check.resuming, found, state, request, options)

        def finish(recorded: Values) -> Callable[[str], bool]:
            tuned.load()
            return self.new_settings.restored(tuned.state, recorded, applies=request.apply_changes)

        self._reseeded = {}
        record = split_record(found.tree)[1] if self.is_parent(found) else None
        # Ranks may have different seeds, so those of another one show nothing.
        if record and record.seeds and record.rank == session.rank and not request.read_only:
            self.script.look(state)
            self._reseeded = _rng.reseeded(self.script.seeds, record.seeds)
        # This rank's own part comes last, because it has the random number generators.
        parts = [Part(found, state, options)]
        if shared:
            parts.insert(0, Part(*shared, options._replace(strict=options.strict and "state")))
        with undo:
            restored = fill(parts, session.run, session.settings["threads"], self.script, finish)
            undo.pop_all()
        if is_resume or (self.begins_later and request.include is None):
            record = self.script.saved_record
            self._put_gradients = _gradients.read(
                found, record, restored.state, self.gradients, options
            )
            # Another rank's metrics would count twice.
            if record is not None and record.metrics and record.rank == session.rank:
                saved = without_tensors(record.metrics, ()).items()
                is_excluded = Exclude(request.exclude).covers
                self._metrics = {k: v for k, v in saved if not is_excluded(tuple(split_path(k)))}
        # A script that goes back during its training keeps what it has frozen by then.
        line = repeats.finish(sets_switches=not self.script.has_saved) if repeats else None
        _late_ddp.include(repeats.frozen if repeats else [], session.changes)
        if line and session.rank == 0:
            _status.report(line)
        if self.is_parent(found):  # A branch trains on, even if its parent has finished.
            tags = tuple(tag for tag in restored.meta["tags"] if tag != FINISHED)
            return dataclasses.replace(restored, attempt=0, meta={**restored.meta, "tags": tags})
        return restored

    def begin_steps(self) -> None:
        """Ends a restore, after whatever set-up the script does before its first step."""
        self.begins_later = False
        self._session.trainable.modes.end_setup()
        self._put_back()
        self.gradients.put_again = None

    def put_seeds(self) -> None:
        """Gives a branch the script's own seeds, after the parent's generators were put back."""
        if self._reseeded:
            _rng.Rng().load_state_dict(_rng.imported_states() | self._reseeded)

    def _put_back(self) -> None:
        self.put_seeds()
        self._session.trainable.modes.put_back()
        _metrics.fill(self.gradients.modules, self._metrics)
        self._metrics = {}
        put, self._put_gradients = self._put_gradients, None
        if put is not None:
            put()

    def is_parent(self, found: Found | None) -> bool:
        """Whether `found` is the checkpoint from which this run branches."""
        return found is not None and self.branch is not None and found is self.branch.found

    def _begin_training(self, given: Any, filled: Any, request: Request) -> None:
        """`filled` is another object than `given` if the state is immutable."""
        self.new_settings.is_settled = True
        state = filled if filled is not given and _early.has_deleted_arrays(given) else given
        self.prepare(state, bool(request.strict))
        if filled is not state and _early.is_abstract(state):
            _early.prepare(self._session, filled)

    def _note_source(self, found: Found) -> None:
        """Raises if `init_from` or `resume_from` is new, and `found` takes its place."""
        source = self.init_from or self.resume_from
        if source is None or self.is_past_stage:
            return
        record = split_record(found.tree)[1]
        if self.branch is not None and self.is_parent(found):
            self.script.continue_record(record)
            self.script.record_parent(self.branch.parent(found.step))
            self.sources.begin_with(source)
            return
        if self.branch is not None:
            self.branch.check(record.parent if record else None, found.step)

        def is_newest() -> bool:
            if self.resume_from is None or record is None or record.named is None:
                return False
            return is_newest_of_job(source, record.named, found.step, found.meta["saved_unix_ms"])

        option = "resume_from" if self.init_from is None else "init_from"
        try:
            self.sources.skip(option, source, found.step, record, is_newest)
        except InvalidError:
            if self.branch is not None and self.branch.is_own_run():
                raise self.branch.own_run_error() from None
            raise

    def prepare(self, state: Any, strict: bool = True) -> None:
        """Reserves memory for the first save of `state`, and raises what that save would raise."""
        self.script.follow(state)
        self._session.trainable.look(state)
        with _loader_start.skipping_unstarted(state):
            _early.prepare(self._session, state)
        self.checks.run(Check.training, self.newest_step, state, is_strict=strict)
        _abort.watch(self._session)

    def to_save(self, state: Any) -> Any:
        """`state` with all that a restore needs beside it."""
        return self._session.reach.added_to(self.script.beside(state))

    def _start_new(self, state: Any, request: Request) -> Restored | None:
        """Starts a run that has no checkpoint."""
        restored = None
        if self.resume_from is not None:
            self._lacks_source |= not request.read_only
            restored = self._take_over(self.resume_from, state, request)
        else:
            filled = self._initialise(self.init_from, state, request) if self.init_from else state
            if filled is not state:  # An immutable state can reach the script only in the result.
                restored = Restored(0, 0, "disk", filled, _no_meta())
            if request.read_only:
                logger.warning("%s has no checkpoint: nothing was restored", self._session.run)
            elif not self._was_fresh:
                self.checks.run(Check.starting, has_restored=True)
        if (source := self.init_from or self.resume_from) and not request.read_only:
            self.sources.begin_with(source)
        return restored

    def _initialise(self, source: str, state: Any, request: Request) -> Any:
        # Only here: a restart does not need them.
        from tierkeep._weights._init_from import Origin
        from tierkeep._weights._masters import Masters

        session = self._session
        agree = (lambda proposal: proposal) if request.read_only else session.handle.agree_on_init
        savers, threads = session.settings["savers"], session.settings["threads"]
        options = session.storage_options
        origin = Origin(source, session.ram_dir, savers, session.shard_rank, agree, options)
        masters = Masters(state)
        filled, text = origin.fill(state, request, session.allow_pickle, threads)
        masters.guard(session.changes)
        self._report(text, request)
        return filled

    def _take_over(self, source: str, state: Any, request: Request) -> Restored:
        from tierkeep._weights._resume_from import resume  # Only here, as above.

        session = self._session
        agree = (lambda proposal: proposal) if request.read_only else session.handle.agree_on_init
        options, threads = self.restore_options(request), session.settings["threads"]
        try:
            path, step, state = resume(source, self._resume_step, state, options, agree, threads)
        except TierkeepError as error:
            add_note(error, f"(resume_from={source!r})")
            raise
        is_handled = self.new_settings.restored(state, {}, applies=request.apply_changes)
        self.script.restored(state, None, is_handled)
        if not request.read_only:
            self.newest_step = step
            self.saves.resume_from(step)
        self._report(f"resumed step {step} from {path}", request)
        return Restored(step, 0, "disk", state, _no_meta())

    def _report(self, text: str, request: Request) -> None:
        if request.read_only:
            logger.info("%s", text)
        else:
            self._session.handle.report_init(text)

    # -- beginning an attempt ----------------------------------------------------------------

    @_advising
    def parse_rollback(self, given: int | str | None) -> _rollback.Rollback | None:
        """Checks the argument `rollback_to`."""
        return _rollback.parse(given, can_skip=self.can_skip)

    @_advising
    def find(
        self,
        step: int | None = None,
        attempt: int | None = None,
        *,
        rollback: bool = False,
        read_only: bool = False,
        accept_older: bool | None = None,
        fresh: bool = False,
        rollback_to: _rollback.Rollback | None = None,
    ) -> Found | None:
        """Chooses a checkpoint. Unless `read_only`, begins an attempt that resumes from it."""
        step, attempt = count("step", step), count("attempt", attempt)
        is_named = step is not None or attempt is not None
        if rollback_to is not None and (is_named or rollback or read_only or self._was_fresh):
            raise InvalidError(
                "rollback_to chooses the step that training resumes from: leave out step, "
                "attempt, rollback, read_only and fresh"
            )
        self.branch = None
        if self.resume_from is not None and not is_of_other_tool(self.resume_from):
            self.branch = Branch(self._session, self.resume_from, self._resume_step)
        if read_only:
            if step is None and attempt is None and not self._has_checkpoint():
                return self.branch.find(read_only=True) if self.branch else None
            return self._session.reader().choose_for(self._session.rank, step, attempt)
        if rollback and step is None:
            raise InvalidError("rollback=True needs the step to go back to: add step=")
        how = "rollback" if rollback else "newest"
        if fresh or self._fresh:
            if is_named:
                raise InvalidError(
                    "fresh=True starts at step 0: leave out step= and attempt=, or fresh=True"
                )
            how = "fresh"
        accept_older = None if accept_older is None else bool(accept_older)
        if rollback_to is not None and self.branch is not None:
            rollback_to = self._for_branch(self.branch, rollback_to, accept_older)
        if rollback_to is not None:
            self.failed_step = rollback_to.step
        with self._session.advisor.choosing, self._naming_branch(step):
            found = self._session.begin(how, step, attempt, accept_older, rollback_to)
            self.script.record_rollbacks(self._session.handle.rollbacks())
            self.goes_back = rollback_to is not None and self.is_pending(rollback_to)
            if rollback_to is not None:
                self.failed_step = None
                # A later start may have the user's request without `resume_from`.
                given = rollback_to.given or rollback_to
                self.script.record_rollbacks([str(rollback_to), str(given)])
        if found is None and how == "newest" and self._session.rank == 0:
            self._session.check_own_folder()
        if found is not None and how == "newest":
            self._warn_if_saved_after_stop(found)
        if found is None and self.branch is not None:
            self._lacks_source = True
            found = self.branch.find(read_only=False)
            if rollback_to is not None and rollback_to.step == found.step:
                # A later start may have the same request with `resume_step`.
                self.script.record_rollbacks([str(rollback_to.for_branch())])
        self._resume_from(found)
        owed = self._session.handle.steps_to_skip() if self.can_skip else 0
        self.skipped_steps = self._steps_to_skip(rollback_to) if self.goes_back else owed
        if self.skipped_steps and not self.goes_back and self._session.rank == 0:
            _status.report(
                f"the last start has gone back to step {self.newest_step}, so this one skips the "
                f"data of {owed} steps too. To skip none, use {_advice.go_back(self.newest_step)}"
            )
        self.owes_first_step = self.is_parent(found) or self.skipped_steps > 0
        return found

    def _for_branch(
        self, branch: Branch, request: _rollback.Rollback, accept_older: bool | None
    ) -> _rollback.Rollback | None:
        """The run lacks the step from which it has branched, so it goes back there by starting
        over. It must not abandon its steps for a parent that is gone.
        """
        if request.step not in (0, self._resume_step):
            return request
        request = request.for_branch()
        try:
            branch.find(read_only=True)
        except CheckpointNotFoundError:
            self._session.begin("newest", None, None, accept_older, None)
            if self.is_pending(request):
                raise
            return None
        finally:
            branch.found = None
        return request

    @contextlib.contextmanager
    def _naming_branch(self, step: int | None) -> Iterator[None]:
        """A script that names a step and a source may mean a step of that source."""
        try:
            yield
        except CheckpointNotFoundError as error:
            source = self.init_from or self.resume_from
            if source is None or step is None or is_of_other_tool(source):
                raise
            raise CheckpointNotFoundError(
                f"{error}: step= names a step of this run. To continue from step {step} of "
                f"{source}, pass resume_from={source!r}, resume_step={step} to Checkpointer. For "
                f"only its weights, run `tierkeep restore {source} --step {step} --to COPY`, and "
                "pass that copy as init_from"
            ) from None

    def note_first_save(self) -> None:
        """Ends `owes_first_step`."""
        self.owes_first_step = False
        self.branch = None  # It has the parent's values in memory.

    def _steps_to_skip(self, request: _rollback.Rollback | None) -> int:
        """For a pending request. A branch that starts over skips at its beginning."""
        if request is None or not request.skip:
            return 0
        if request.step not in (0, self.newest_step):
            self.failed_step = request.step
            instead = _advice.go_back(f"{self.newest_step}:skip={request.skip}")
            raise InvalidError(
                f"cannot skip the data after step {request.step}, because the run is at step "
                f"{self.newest_step}. Train up to that step first, or skip from here with {instead}"
            )
        return request.skip

    def _warn_if_saved_after_stop(self, found: Found) -> None:
        """The core resumes from such a step only if it is named, or the stop's step is gone."""
        stop = stopped_at(found.meta["tags"])
        if stop is not None and self._session.rank == 0:
            logger.warning(
                "the run resumes from step %d, which was saved after training had stopped at step "
                "%d: check whether the steps in between were trained",
                *(found.step, stop),
            )

    @_advising
    def is_pending(self, request: _rollback.Rollback) -> bool:
        """Whether the run had yet to carry out `request` at the last `find`. Logs if not."""
        done = self._session.handle.rollbacks()
        if str(request) in done and self._session.rank == 0:
            _rollback.log_repeat(request, done)
        return str(request) not in done

    def replace(self, step: int) -> None:
        """Begins an attempt that resumes from the newest checkpoint before `step`."""
        self._resume_from(self._session.handle.begin("replace", step))

    def _resume_from(self, found: Found | None) -> None:
        self.has_begun, self._fresh = True, False
        self.newest_step = found.step if found else 0
        self.after_stop = AfterStop(self.gradients.updates)
        self.saves.resume_from(self.newest_step)
        self.kept.follow(self._session.settings)
        self.saves.resumed_metrics = {} if found is None else found.meta["metrics"]

    def _has_checkpoint(self) -> bool:
        return self._session.reader().latest_step(to_read=True) is not None

    def check_begun(self) -> None:
        """Raises at the first step what the first save would raise, perhaps hours later."""
        if self.has_begun or self._looked:
            return
        self._looked = True
        if self._session.nodes.may_refuse:
            _ = self._session.handle
        if not self._fresh and self._has_checkpoint():
            self.begin_if_new()

    def begin_if_new(self) -> None:
        """Called before each save."""
        if self.has_begun and not self._lacks_source:
            return
        if self.init_from is not None or self.resume_from is not None:
            name = "resume_from" if self.init_from is None else "init_from"
            raise InvalidError(
                f"restore loads what {name} names: it must succeed before the first save"
            )
        self._session.begin("fresh" if self._fresh else "new")
        self.script.record_rollbacks(self._session.handle.rollbacks())
        if not self._fresh:
            self.checks.run(Check.starting, has_restored=False)
        self.has_begun, self._fresh = True, False
