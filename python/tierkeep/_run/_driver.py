"""`Driver`: all that adapters use of a Checkpointer beyond its public methods.

A trainer chooses its checkpoint at one time and has the objects to fill at another, or saves
without a restore. So `Checkpointer.restore` is available here in two halves, `find` and `fill`.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Collection, Iterable
from typing import Any

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._request import Request
from tierkeep._run import _abort
from tierkeep._run._restorer import Part, Restorer, Tuned, fill
from tierkeep._run._saver import Saver
from tierkeep._run._session import Session
from tierkeep._state._script import only_record, split_record
from tierkeep._tierkeep import Found, Reader
from tierkeep.errors import DeadlineError, InvalidError, TierkeepError


class Driver:
    """Get it with `_checkpointer.driver(ckpt)`, and keep `ckpt` alive while you use it."""

    def __init__(self, session: Session, restorer: Restorer, saver: Saver) -> None:
        self._session, self._restorer, self._saver = session, restorer, saver
        #: These three are arguments of the Checkpointer that its `settings` do not have as given.
        self.allow_pickle, self.ram_dir = session.allow_pickle, session.ram_dir
        self.init_from = restorer.init_from
        #: What each checkpoint records about the script.
        self.script = restorer.script
        #: Begins an attempt that saves a step again. The old checkpoint counts until the new one is
        #: complete.
        self.replace = saver.second_saves.replace
        #: The newest checkpoint before a step that retention is not deleting.
        self.kept_before = saver.second_saves.kept_before
        #: For a loop that the script may leave within a step.
        self.left_step = saver.left_step
        #: Whether `find` would carry out a `rollback_to`.
        self.is_pending = restorer.is_pending
        #: In place of `fill`, if the trainer has loaded the state from a checkpoint of its own.
        self.prepare = restorer.prepare
        #: `Checkpointer.step` without the save: returns whether one is due.
        self.wants = saver.wants
        #: In place of `wants`, if the adapter decides which steps are saved.
        self.note_step = saver.note_step
        #: After `note_step`: whether `every` saves the step.
        self.is_scheduled = saver.is_scheduled
        #: The same, but a save or a stop waits while gradients do.
        self.is_due_at_update = saver.is_due_at_update
        #: Before such a save, unless it is the last one: an outage may skip it.
        self.allow_skip = saver.allow_skip
        #: Before slow preparations for a save, so that `every="auto"` knows their cost.
        self.begin_stall = saver.begin_stall
        #: Before the rank is taken: chooses the NUMA node for a state.
        #: What `keep_best` has seen.
        self.best = saver.best
        #: For patches that end with the Checkpointer.
        self.changes = session.changes
        #: The run's URL or directory, and the lines that say what this start does.
        self.name = session.name
        self.status = session.status
        #: Spells the advice in messages. An adapter sets its `way_in`.
        self.advisor = session.advisor
        #: One answer from the reports of all ranks.
        self.decide = session.decide
        #: The edits of optimizers and schedulers. An adapter calls it if its framework loads them.
        self.new_settings = restorer.new_settings
        #: For an adapter whose framework takes the path of a checkpoint to train from.
        self.sources = restorer.sources
        #: The check for missing state. An adapter sets its `framework`, or closes it.
        self.missing = restorer.missing
        #: Whether a start fails if it is another experiment than that of the run.
        self.checks_experiment = saver.checks_state
        #: How often the state's optimizers have stepped.
        self.updates = restorer.left_out.gradients.updates
        #: Takes the modules and optimizers of a state that gets neither `fill` nor `prepare`.
        self.watch_gradients = restorer.left_out.gradients.watch
        self.rank, self.world_size = session.rank, session.world_size
        #: Closes after an exception.
        self.abort = saver.abort
        #: After `wants`: whether the job stops after this step, which the adapter then saves.
        self.stops_soon = saver.stops_soon
        #: For an adapter whose framework stores the last step itself.
        self.expect_unsaved_steps = saver.expect_unsaved_steps
        #: Installs the handlers of the stop signals before the first `stops_soon`.
        self.listen = saver.listener.start
        #: After a framework has replaced our handler of SIGTERM, and the adapter has put it back.
        self.watch_for_dead_ranks = saver.listener.watch_for_dead_ranks
        #: A block in which the first Ctrl-C is a stop signal too.
        self.stopping_at_ctrl_c = saver.listener.with_ctrl_c
        #: Lets the workers that start before that block survive a Ctrl-C.
        self.expect_ctrl_c = saver.listener.expect_ctrl_c
        #: In place of a save that `wants` has not asked for.
        self.skip = saver.skip
        #: After `wants`, for an adapter that does not know the script's last step.
        self.keep_for_close = saver.keep_for_close

    def find(self, step: int | None = None, attempt: int | None = None, **how: Any) -> Found | None:
        """Chooses a checkpoint with all ranks, and begins an attempt that resumes from it."""
        if self._restorer.resume_from is not None:
            advice = (
                "let Accelerate load it: call accelerator.load_state(path) if keeper.restore() "
                "returns None, and count the steps on from that checkpoint's step"
                if self.advisor.way_in is WayIn.ACCELERATE
                else "let the trainer load it, as in "
                "trainer.train(resume_from_checkpoint=keeper.newest(trainer) or path)"
            )
            raise InvalidError(
                "resume_from is for Checkpointer.restore. To continue from an old checkpoint, "
                f"leave it out, and {advice}"
            )
        found = self._restorer.find(step, attempt, **how)
        if found is not None:
            # An adapter may save without a `fill`, and then needs no readable checkpoint.
            with contextlib.suppress(TierkeepError):
                self.script.continue_record(split_record(found.tree)[1])
        return found

    @outside_inference_mode
    def fill(
        self,
        found: Found | None,
        state: dict[str, Any],
        request: Request,
        *,
        shared: Callable[[Found], tuple[Found, Any]] | None = None,
        internal: Collection[str] = (),
        load_rest: Callable[[], None] = lambda: None,
    ) -> Restored | None:
        """Restores the result of `find` into the state that this rank will save.

        Args:
            shared: given `found`, returns another rank's shard, and the state that only it has.
            internal: keys of `state` with the adapter's bookkeeping, not the user's settings.
            load_rest: loads what the adapter reads itself, after the state is filled.
        """
        # As in the frameworks, a model that starts from other weights may have a new head.
        restorer, request = self._restorer, request._replace(partial_init=True)
        restorer.failed_step = None if found is None else found.step
        restorer.check(state, request)
        own = {key: state[key] for key in state if key not in internal}
        restorer.script.look(own)
        other = shared(found) if shared and found else None
        # An adapter's object may stand for an optimizer, as that of DeepSpeed does.
        holders = {key: one for key, one in state.items() if hasattr(type(one), "tierkeep_tuned")}
        tuned = Tuned({**(other[1] if other else {}), **own, **holders}, load_rest)
        restored = restorer.restore(found, state, request, other, tuned)
        if found is None:
            load_rest()
        return restored

    @outside_inference_mode
    def fill_part(self, found: Found, state: Any, include: Iterable[str]) -> None:
        """Restores only the paths that `include` matches. The trainer loads the rest."""
        session, request = self._session, Request(include=include)
        self._restorer.check(state, request)
        part = Part(found, state, self._restorer.restore_options(request))
        with self.advisor.applied():
            fill([part], session.run, session.settings["threads"])

    def wait_for_copy(self) -> None:
        """Waits for the background copy, as a guarded optimizer does before its step."""
        self._saver.guarded.wait()

    def wait_until_idle(self, timeout_s: float) -> None:
        """For tests: waits for this rank's copies to all tiers, its deletions, the preparation of
        its slots, and the delivery of events and log records. `core/src/checkpointer/idle.rs` has
        the invariants.

        Raises:
            DeadlineError: names what is still busy, such as a stalled tier or a missing rank.
            InvalidError: the rank has an agent.
        """
        handle = self._session.opened
        if handle is None:
            return
        busy = handle.wait_until_idle(timeout_s)
        if busy is not None:
            raise DeadlineError(
                f"rank {self._session.rank} is not idle after {timeout_s} s: {busy}"
            )

    def promote(self, step: int) -> None:
        """Sends the newest save to all tiers, whatever their schedules. All ranks call this."""
        self._session.handle.promote(step)

    def end_with(self, step: int) -> None:
        """Before the last save: nothing skips it, and it goes to all tiers. All ranks call this."""
        self._session.handle.end_with(step)
        _abort.forget(self._session)

    def watch_for_abort(self) -> None:
        """For an adapter that may train without `fill` or `prepare`, which do this."""
        _abort.watch(self._session)

    def abandoned_non_finite(self) -> tuple[int, int] | None:
        """The step and the attempt of the checkpoint with NaN or infinity that the run has
        abandoned for the result of `find`. The framework's steps after that result are then
        abandoned too. Only the first rank calls this.
        """
        return self._session.handle.abandoned_non_finite()

    def check_beside(self, values: dict[str, Any]) -> None:
        """Raises the `InvalidError` that a save with these values beside the state would raise."""
        self._session.handle.examine(only_record(values))

    def save_beside(
        self, values: Callable[[], dict[str, Any]], objects: list[Any], advice: str
    ) -> None:
        """For a loop: until `close`, each save has `values()`, which cover `objects`. `advice` is
        for the warning about steps that were not saved. All ranks save the same steps.
        """
        script = weakref.ref(self.script)

        def release() -> None:
            if (alive := script()) is not None:
                alive.loop = None  # The data's workers end with its iterator.
            objects.clear()

        self.script.loop = values
        self._restorer.missing.beside = objects
        self._saver.advice = advice
        self._session.store_once.expects_rank_0 = True
        self.changes.make(release, lambda: release)

    def reader(self) -> Reader:
        """The tiers of the run. This takes the rank."""
        return self._session.handle.reader()

    @property
    def attempt(self) -> int | None:
        """The number of the attempt that has begun."""
        return self._session.handle.attempt

    @property
    def has_begun(self) -> bool:
        """Whether `find` or a save has begun an attempt."""
        return self._restorer.has_begun

    @property
    def is_stop_checked(self) -> bool:
        """Whether the script has called `stop_requested`, and so handles a stop itself."""
        return self._saver.is_stop_checked

    @property
    def goes_back(self) -> bool:
        """Whether the last `find` has carried out its `rollback_to`."""
        return self._restorer.goes_back

    @property
    def newest_step(self) -> int:
        """The newest step that was found, trained or saved."""
        return self._restorer.newest_step

    @property
    def is_usable(self) -> bool:
        """False after `close`, and in a forked child."""
        return self._session.is_usable
