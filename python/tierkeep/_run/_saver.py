"""`Saver`: saves a step of one rank. `_schedule` chooses the steps, and `checks` warns."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from tierkeep._base.settings._checks import numbers, words
from tierkeep._run._all_save import AllSave
from tierkeep._run._capacity import CapacityCheck
from tierkeep._run._left_step import is_mark, stop_tag
from tierkeep._run._restorer import Restorer
from tierkeep._run._schedule import Schedule
from tierkeep._run._second_save import Change, SecondSaves
from tierkeep._run._session import FENCE_SECONDS, Session
from tierkeep._run._skips import Skips
from tierkeep._run.checks.base import Check, Saved
from tierkeep._state import _jax
from tierkeep._state.torch._gpus import gpus_of
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep._tierkeep import Save
from tierkeep.errors import BugError, DeadlineError, InvalidError

if TYPE_CHECKING:
    from tierkeep._weights._publish import Publisher

logger = logging.getLogger("tierkeep")

#: The metrics and tags of a save.
_Metadata = tuple[dict[str, float], list[str]]


class Saver:
    """The saves of one Checkpointer."""

    def __init__(
        self, session: Session, restorer: Restorer, schedule: Schedule, publisher: Publisher | None
    ) -> None:
        self._session, self._restorer, self._schedule = session, restorer, schedule
        self.saves, self._policy, self.publisher = restorer.saves, restorer.policy, publisher
        self.guarded = Guarded(session)
        self.second_saves = SecondSaves(session, restorer)
        self.capacity = CapacityCheck(session)
        self._skips, self._all_save = Skips(session), AllSave(session)
        self._has_stall_begun = False
        #: The step of the last call of `save`, even if that failed.
        self.attempted_step: int | None = None

    def begin_stall(self) -> None:
        """The time from now on counts towards the stall of the next save. Training that is still
        queued on a GPU does not.
        """
        self._session.devices.will_save()
        self._session.handle.will_save()
        self._has_stall_begun = True

    def save(
        self, step: int, state: Any, metrics: Mapping[str, float | None] | None, tags: Iterable[str]
    ) -> Save:
        """See `Checkpointer.save`."""
        past = self._restorer.past_stage_steps
        # An earlier start has made this save between two loops, and has trained on.
        if (
            past
            and step == past[0]
            and (done := self._session.handle.add_to_saved(past[1], ({}, [])))
        ):
            return done
        number, own_tags = self._note_save(step)
        self.attempted_step, is_scheduled = number, self._schedule.begin_save()
        self._raise_if_failing()
        self._session.place_near(state)
        self._restorer.begin_if_new()
        self._skips.before_save(number)
        self._wait_for_device(state)
        if number != self.saves.resumed_step:  # A single rank may add a tag to that.
            self._all_save.begin(number)

        metadata = (numbers(metrics), [*words("tags", tags), *own_tags])
        may_skip = self._policy.busy == "skip" if self._policy.busy else is_scheduled
        if not self._session.handle.is_newest_saved(number):
            self._restorer.script.record_clock(
                is_scheduled and bool(self._policy.auto) and not any(metadata)
            )
        beside, last = self._restorer.to_save(state), self.saves.newest
        if self._session.handle.is_newest_saved(number):
            save = self._save_again(number, beside, metadata, is_scheduled=is_scheduled)
        else:
            is_kept = any(number % n == 0 for n in self._restorer.kept.intervals)
            is_routine = is_scheduled and not any(metadata) and not is_kept
            guarded = self.guarded.live() if self._may_overlap(is_routine=is_routine) else None
            save = self._copy(number, beside, metadata, may_skip, guarded)

        self._session.note_progress()
        self._schedule.end_save(number, metadata[0])
        self.saves.add(save, self._skips.after_save(save, may_skip=may_skip))
        self._session.devices.raise_wrong_copy()
        is_repeated = last is not None and last.step == number
        saved = Saved(number, state, metadata[0], is_repeated)
        self._restorer.checks.run(Check.saved, saved)
        if self.publisher is not None:
            self.publisher.look_at(state)
        return save

    def _may_overlap(self, *, is_routine: bool) -> bool:
        """A write during the copy fails that save with an `InvalidError`. The script will write
        again. It is also likely to do so after an evaluation or its last step, unless it knows of
        the copy and has called `guard`. No later save could make up for a kept step.
        """
        has_failed = isinstance(self.saves.copy_error, InvalidError)
        may_fail = is_routine or not self.guarded.is_automatic
        return self._policy.capture == "overlap" and may_fail and not has_failed

    def _note_save(self, step: int) -> tuple[int, list[str]]:
        """`note_step` for a save. Also returns the tag of a step that may not have been trained."""
        number = self._schedule.checked(step)
        stop = self._restorer.after_stop
        reached = self._restorer.newest_step
        is_saved = self.saves.newest is not None and self.saves.newest.step == reached
        if is_saved and stop.may_be_untrained(number - reached) and self._session.is_usable:
            stop.step = reached
            self._keep_stop(reached, number)
        if stop.step is None and number == reached:
            stop.note_trained()  # The script confirms that its loop has got no further.
        if stop.step is None or number <= stop.step:
            return self._schedule.note_step(number), []
        self._restorer.newest_step = max(number, reached)
        return number, [stop_tag(stop.step)]

    def _keep_stop(self, stop: int, later: int) -> None:
        """No tier may skip the stop's step in favour of the `later` one."""
        self._session.promote(stop)
        if self._session.is_first:
            logger.warning(
                "training has stopped at step %d, so the next start resumes from there, although "
                "the script now saves step %d. Put a final save into the loop's `else`. If the "
                "steps in between were trained, call step(%d, state) before the save",
                *(stop, later, later),
            )

    def _raise_if_failing(self) -> None:
        self._session.devices.raise_wrong_copy()
        self.saves.settle()
        if self.saves.failures >= self._policy.max_failures:
            raise self.saves.last_error or BugError("a save failed without an error")

    def _wait_for_device(self, state: Any) -> None:
        """Waits for the training that is queued on a GPU. The stall begins after that."""
        handle, devices = self._session.handle, self._session.devices
        knew_gpus = bool(devices.gpus)
        if handle.shard_rank == self._session.rank:
            if devices.gpus is None:
                devices.gpus = gpus_of(state)
            devices.will_save()
        # `begin_stall` could not wait for GPUs that only this state has revealed.
        if not self._has_stall_begun or bool(devices.gpus) != knew_gpus:
            handle.will_save()
        self._has_stall_begun = False

    def _copy(
        self, step: int, state: Any, metadata: _Metadata, may_skip: bool, guarded: list[Any] | None
    ) -> Save:
        session, handle = self._session, self._session.handle
        state = session.store_once.for_save(handle.attempt or 0, step, state)
        check = self.capacity if self.capacity.is_due else None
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
        elif change.weights is not None:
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


class Guarded:
    """The optimizers that wait for the background copy of `capture="overlap"`."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._optimizers: list[weakref.ref[Any]] = []
        #: Whether tierkeep has chosen them, and not the script or its integration.
        self.is_automatic = False

    def find(self, optimizers: Iterable[Any]) -> None:
        """Guards those of the state, if nobody has named any."""
        found = [one for one in optimizers if hasattr(one, "register_step_pre_hook")]
        if found and (self.is_automatic or not self.live()):
            for optimizer in found:
                self.add(optimizer)
            self.is_automatic = True

    def live(self) -> list[Any]:
        """The guarded optimizers that still exist."""
        return [optimizer for one in self._optimizers if (optimizer := one()) is not None]

    def add(self, optimizer: Any) -> None:
        """Adds the hooks to an optimizer, once.

        Raises:
            InvalidError: this optimizer has no such hooks.
        """
        if not hasattr(optimizer, "register_step_pre_hook"):
            raise InvalidError(
                f"guard() needs register_step_pre_hook, which {type(optimizer)} does not have"
            )
        self.is_automatic = False
        if any(optimizer is one for one in self.live()):
            return
        weak = weakref.ref(self)

        def wait(*_: object) -> None:
            guarded = weak()
            if guarded is not None:
                guarded.wait()

        add_hook(self._session.changes, optimizer.register_step_pre_hook, uncompiled(wait))
        if hasattr(optimizer, "register_load_state_dict_pre_hook"):
            add_hook(self._session.changes, optimizer.register_load_state_dict_pre_hook, wait)
        self._optimizers.append(weakref.ref(optimizer))

    def wait(self) -> None:
        """Waits so that no later change by the caller gets into the copy. For tensors on a device,
        the caller's stream waits; for tensors on the host, the caller does.

        Raises:
            DeadlineError: the copy does not end.
        """
        session = self._session
        if not session.is_ours:
            return
        session.devices.order()
        if session.opened is not None and not session.opened.fence_host(FENCE_SECONDS):
            raise DeadlineError(f"the copy of the state did not end within {FENCE_SECONDS} s")
