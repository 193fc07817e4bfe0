"""`Loop`: the steps of a training job, with its saves and its stop.

# Invariants

- A step is complete when the script asks for the next one, or calls `finish`. No start resumes
  from any other (`_run/_left_step.py`).
- The iteration ends normally only if the run is finished. A stop raises.
- Ctrl-C is a stop signal only during the iteration.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import signal
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from tierkeep._base import _status
from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._base.settings._checks import flag, numbers
from tierkeep._job import edits, launcher
from tierkeep._job.decisions import Action
from tierkeep._job.job import Job, Saves
from tierkeep._job.loop.epochs import EpochBatches, steps_for
from tierkeep._job.loop.old_arrays import OldArrays
from tierkeep._job.parts import parts_of
from tierkeep._job.patches import replaced
from tierkeep._restore._request import Request
from tierkeep._run import _abort, _stop
from tierkeep._run._restorer import FINISHED
from tierkeep._state import _script
from tierkeep._state._types import MISSING
from tierkeep._tierkeep import Save
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

_ROWS = "the batch size"
_ADVICE = "call loop.finish() before you leave the loop, if the run is to end for good"


class _Checkpointer(Saves, Protocol):
    """The public members of `Checkpointer` that a loop uses."""

    @property
    def rank(self) -> int: ...
    @property
    def world_size(self) -> int: ...
    def restore(self, state: Any) -> Restored | None: ...
    def save(self, step: int, state: Any, *, metrics: Any, tags: Any) -> Save: ...


class Limit(NamedTuple):
    """How long a run is. One of the two is None."""

    steps: int | None
    epochs: int | None


class _Phase(enum.Enum):
    BETWEEN_STEPS = enum.auto()
    IN_STEP = enum.auto()
    FINISHED = enum.auto()


class Loop:
    """An iterable over the steps that remain to be trained, which `Checkpointer.loop` returns.
    `len(loop)` is the number of these steps.

    Attributes:
        start: The step that was restored, so the loop begins with step `start + 1`. It is 0 in a
            new run.
        total: The number of the run's last step. If you have passed `epochs`, the loop computes
            this number from the length of the data whenever the job starts.
        restored: The result of `Checkpointer.restore`, which is a `Restored` or None.
    """

    def __init__(
        self,
        ckpt: _Checkpointer,
        state: Any,
        limit: Limit,
        data: Any,
        accumulate: int | None,
        keep_epochs: int | None,
        restore: Mapping[str, Any],
    ) -> None:
        # Only here: adapters do not need them.
        from tierkeep._job.loop.batches import Batches
        from tierkeep._job.loop.progress import Progress
        from tierkeep._job.loop.stages import Stage

        self._ckpt = ckpt
        self._parts = session, restorer, *_ = parts_of(ckpt)
        self._accumulate, self._keep_epochs = accumulate, keep_epochs
        self._batches = Batches(data)
        self._saves = not flag(restore.get("read_only"))
        #: Whether `tierkeep run` has started the script for this run, and waits for its reports.
        self._is_launched = self._saves and launcher.is_run(session.name)
        self._job = Job(ckpt, WayIn.LOOP, can_skip=data is not None, begins_later=True)
        if self._is_launched:
            # The flag replaces a request that the script may have from earlier.
            restore = {
                **restore,
                "rollback_to": launcher.rollback_to() or restore.get("rollback_to"),
            }
            launcher.begin()
            launcher.train_further()
        self._metrics: dict[str, float] | None = None
        #: The saves with metrics that other ranks may still lack. None after a warning.
        self._reported: list[Save] | None = [] if ckpt.world_size > 1 else None
        if data is not None and not _script.has_room_for_record(state):
            raise InvalidError(
                f"the state is a {type(state).__name__}, which has no place for the position in "
                'the data: pass a dict, as in {"model": model}'
            )
        self._stage = stage = Stage(self._parts, dict(restore))
        earlier = stage.previous.progress if stage.previous else None
        is_ahead = stage.goes_back and stage.is_live  # Its data may have been read further.
        self._progress = Progress(
            state, data, accumulate or 1, session, None if is_ahead else earlier
        )
        self._progress.ends = stage.ends
        if earlier is not None:
            restorer.new_settings.begin_stage(state)
        if limit.epochs is not None:
            self._length("epochs=")
        elif keep_epochs is not None and ckpt.world_size > 1:
            raise InvalidError(
                "keep_epochs needs epochs= in place of total, so that all ranks agree"
            )
        elif keep_epochs is not None:
            self._length("keep_epochs=")
        reader = self._progress.data and self._progress.data.reader
        rows = reader.batch_size() * (accumulate or 1) if reader else 0
        #: Whether the step has the last batch of an epoch of this rank's data.
        self._has_last_batch = False
        self._has_wrong_length = self._is_beyond_epochs = False
        if self._saves:
            self._save_beside(self._progress.objects())

        try:
            self.restored: Restored | None = stage.begin(lambda: ckpt.restore(state, **restore))
        finally:
            restorer.can_skip = restorer.begins_later = (
                False  # The script may call `restore` itself later.
            )
        session.trainable.end_setup()
        self.start: int = self.restored.step if self.restored else 0
        self._given = state
        self._state = self.restored.state if self.restored else stage.live_state(state)
        self._arrays = OldArrays(self._state)
        self._must_be_read = self._state is not state and bool(self._arrays)
        record = restorer.script.saved_record if self.restored else None
        if stage.is_live and earlier is not None:
            self.start = earlier.step
            restorer.check(self._state, Request())
            edits.continue_in_memory(self._job, self._state)
            restorer.prepare(self._state)
            self._progress.follow(earlier)
        else:
            self._progress.load(record, self.start, restorer.script.seeds)
        self.total: int = self._enter_data(limit)
        self._progress.forget_saved()
        if not self._was_finished():
            with session.advisor.applied():
                stage.check_length(self.start, self.total)
        self._check_edits(str(tuple(limit)), str(rows), record)
        self._phase = self._first_phase()
        if self._phase is not _Phase.FINISHED and self._saves:
            self._parts.closer.is_finished = False
            if stage.is_live:
                stage.keep_previous()
            self._job.start(0 if stage.is_live else self.start, takes_ctrl_c=False)
        elif self._phase is _Phase.FINISHED:
            self._report_finish()

    def _save_beside(self, objects: list[Any]) -> None:
        """Until `close`, each save has the values of the progress, which cover `objects`."""
        session, restorer, *_ = self._parts
        weak_restorer = weakref.ref(restorer)

        def release() -> None:
            if (alive := weak_restorer()) is not None:
                alive.script.loop = alive.ended_stage = None  # The data's workers end with these.
            objects.clear()

        restorer.script.loop = self._progress.values
        restorer.facts.beside = objects
        restorer.facts.last_step_advice = _ADVICE
        session.store_once.expects_rank_0 = True  # All ranks save the same steps.
        session.changes.make(release, lambda: release)

    @property
    def state(self) -> Any:
        """The state that the loop has restored, and that it saves. With JAX, assign your updated
        state to this property in each step.
        """
        self._must_be_read = False
        return self._state

    @state.setter
    def state(self, state: Any) -> None:
        if self._must_be_read:
            raise InvalidError(
                f"step {self.start} was restored into loop.state, but the script has trained on "
                "without reading it: write loop.state = train(loop.state)"
            )
        if state is not self._state and self._progress.step > self.start:
            self._arrays.forget()
        self._state = state

    @property
    def epoch(self) -> int:
        """The epoch that the current step belongs to. The first epoch is 0.

        If you have passed `epochs` to `Checkpointer.loop`, all ranks are in the same epoch. If you
        have passed `total`, each rank counts the epochs of its own data, so the ranks may differ.
        """
        counter = self._progress.epochs or self._progress.data
        return counter.epoch if counter else 0

    @property
    def step(self) -> int:
        """The number of the current step."""
        return self._progress.step

    @property
    def batch_index(self) -> int:
        """The index in its epoch of the current step's last batch. The first batch has index 0."""
        counter = self._progress.epochs or self._progress.data
        return max(counter.batches - 1, 0) if counter else 0

    @property
    def ends_epoch(self) -> bool:
        """Whether the current step is the last one of an epoch. Use it for work that happens once
        per epoch, such as an evaluation. The value is correct even after you have resumed with
        another batch size, which changes the number of steps in an epoch.

        Raises:
            InvalidError: The data has no length, so its end is not known in advance.
        """
        if self._progress.epochs is not None:
            return self._progress.epochs.is_at_end
        self._warn_of_wrong_length(self._length("loop.ends_epoch"))
        return self._has_last_batch

    def report(self, metrics: Mapping[str, float | None] | None = None, /, **named: Any) -> None:
        """Records metrics for the current step, as in `loop.report(val_loss=0.3)`. When the step
        ends, the loop saves a checkpoint with these metrics, even if no save was due.

        Call this method after an evaluation, on every rank. `keep_best` compares the values that
        the lowest rank has reported.
        """
        if metrics is None and isinstance(named.get("metrics"), Mapping):
            metrics = named.pop("metrics")  # As in `save`. A number may have that name too.
        self._metrics = {**(self._metrics or {}), **numbers({**(metrics or {}), **named})}
        if self._phase is not _Phase.IN_STEP and self._progress.step > self.start:
            self._save()

    def finish(self) -> None:
        """Ends this loop for good, for example for early stopping. Call it on every rank.

        The method saves the state at once, as the checkpoint of the current step. The loop yields
        no further step, neither now nor when you start the job again.
        """
        if self._phase is not _Phase.FINISHED:
            self._save_last([FINISHED])
            self._phase = _Phase.FINISHED
            self._report_finish()

    def _report_finish(self) -> None:
        # Up to release 0.4.0, a run did not record in which loop it was.
        is_beyond = self.start > self.total or self._is_beyond_epochs
        if self._saves and (self._stage.is_live or not is_beyond):
            self._stage.end(self._progress, self._given, self._state)
        self._parts.closer.is_finished |= self._saves and not self._stage.is_past
        if self._is_launched:
            launcher.finish()

    def __len__(self) -> int:
        return 0 if self._phase is _Phase.FINISHED else max(self.total - self._progress.step, 0)

    def __repr__(self) -> str:
        return f"Loop(step {self._progress.step} of {self.total})"

    def __iter__(self) -> Iterator[Any]:
        with self._iterating():
            while len(self):
                yield self._begin_step()
                self._end_step()

    def epochs(self) -> Iterator[tuple[int, EpochBatches]]:
        """Yields the number and the batches of each epoch that remains, in place of single steps.
        The loop must have been created with `epochs=`.

            for epoch, batches in ckpt.loop(state, data=loader, epochs=90).epochs():
                train_one_epoch(model, batches)
                scheduler.step()

        Each batch is a step, and an epoch's last step includes the code that follows its batches.
        `len(batches)` is the number of steps in a whole epoch.

        After a resume in the middle of an epoch, `batches` has only the rest of that epoch, and
        `batches.start` is the index of its first batch. The code before the batches then runs a
        second time, so the loop restores the state again when you ask for the first batch.

        Raises:
            InvalidError: You have asked for the next epoch without reading all batches of this one.
        """
        counter = self._progress.epochs
        if counter is None:
            raise InvalidError("loop.epochs() needs the number of epochs: pass epochs= and data=")
        fill_again, per_step = self._stage.fill_again, self._accumulate or 1
        with self._iterating():
            while len(self):
                done = 0 if counter.is_at_end else counter.batches
                epoch = counter.epoch + counter.is_at_end
                sizes = steps_for(done, per_step), steps_for(counter.length, per_step)
                # The generator begins only when the script asks for the first batch.
                batches = self._rest_of_epoch(self._undoing(fill_again))
                fill_again = None
                yield epoch, EpochBatches(batches, *sizes)
                is_complete = counter.epoch == epoch and counter.is_at_end
                if not is_complete and self._phase is not _Phase.FINISHED:
                    raise InvalidError(
                        f"the script has not read all batches of epoch {epoch}, so the loop cannot "
                        "tell where the next one begins. For shorter epochs, give the loader fewer "
                        "rows. To end training early, call loop.finish()"
                    )
                self._end_step()

    def _undoing(self, fill_again: Callable[[], object] | None) -> Callable[[], None]:
        """The result undoes what the script does from now on, if the restored step has had that."""
        if fill_again is None or self._must_be_read or self._arrays:
            return lambda: None
        numbers = contextlib.ExitStack()
        numbers.enter_context(self._progress.keeping_numbers())

        def undo() -> None:
            with numbers, replaced(self._parts.restorer, is_past_stage=True):
                fill_again()

        return undo

    def _rest_of_epoch(self, undo: Callable[[], None]) -> Iterator[Any]:
        undo()
        counter = self._progress.epochs
        assert counter is not None
        yield self._begin_step()[1]
        while not counter.is_at_end and len(self):
            self._end_step()
            yield self._begin_step()[1]

    @contextlib.contextmanager
    def _iterating(self) -> Iterator[None]:
        if self._phase is _Phase.IN_STEP:
            raise InvalidError(
                f"this loop was left in step {self._progress.step}, which may be half done: call "
                "ckpt.loop again, which restores the newest checkpoint"
            )
        schedule, self._stage.fill_again = self._parts.schedule, None
        if self._progress.step == self.start:
            self._job.begin_steps()
        if self._saves:
            schedule.listener.take_ctrl_c()
            self._parts.closer.left_step.follow(self._note_if_left)
        try:
            yield
            if _stop.first_signal() == signal.SIGINT:  # It came during the last step.
                self._job.stop(self._progress.step)
        finally:
            schedule.listener.release_ctrl_c()
            self._note_if_left()

    def _note_if_left(self) -> None:
        if self._phase is _Phase.IN_STEP and self._saves and self._parts.session.is_usable:
            self._parts.closer.left_step.note(self._progress.step, self._state, self._metrics)

    def _length(self, user: str) -> int:
        """The number of batches in an epoch of this rank's data, which `user` needs."""
        if self._progress.data is None:
            raise InvalidError(f"{user} counts the epochs of the data: add data=")
        reader = self._progress.data.reader
        name = type(reader.data).__name__
        if reader.length is None:
            raise InvalidError(
                f"{user} needs the number of batches in an epoch, but len() does not work on this "
                f"{name}, which may be endless. Give it a length, or pass a number of steps as "
                "total, and watch for a change of loop.epoch. Lightning's CombinedLoader has a "
                "length once you have called iter() on it"
            )
        if reader.length == 0:
            raise InvalidError(
                f"the {name} has no batch on rank {self._ckpt.rank}: check the data set, and that "
                "drop_last does not drop its only batch"
            )
        return reader.length

    def _warn_of_wrong_length(self, length: int) -> None:
        assert self._progress.data is not None
        found = self._progress.data.last_length
        if found not in (None, length) and not self._has_wrong_length:
            self._has_wrong_length = True
            logger.warning(
                "len() of the data is %d, but its last epoch had %d batches. The loop goes by the "
                "length that the data had at the start, so epochs= and loop.ends_epoch do not "
                "follow its real epochs. Pass a number of steps, and watch for a change of "
                "loop.epoch",
                *(length, found),
            )

    def _enter_data(self, limit: Limit) -> int:
        """Moves the data to its position, and returns the number of the last step."""
        progress, stage, restorer = self._progress, self._stage, self._parts.restorer
        fill_again, stage.fill_again = stage.fill_again, None
        skipped = restorer.skipped_steps if self._saves and not stage.is_past else 0
        if limit.steps is not None:
            is_needed = self.start < limit.steps and not self._was_finished()
            if not stage.is_live:
                progress.load_position(is_needed=is_needed)
            if is_needed:
                progress.warn_of_other_length(limit.steps)
                progress.skip(skipped, None)
                restorer.skipped_steps = 0
            return limit.steps
        assert limit.epochs is not None
        if not stage.is_live:
            progress.load_position(is_needed=True, for_epochs=True)
        epochs = progress.count_epochs(with_all_ranks=self._saves)
        self._is_beyond_epochs = (epochs.epoch, epochs.batches) > (limit.epochs, 0)
        if self._is_beyond_epochs and self._ckpt.rank == 0 and not (stage.is_past or stage.is_live):
            logger.warning(
                "epochs is %d, but this run has trained further: the state is that of step %d, "
                "and no step is left to train",
                *(limit.epochs, self.start),
            )
        unfinished = epochs.epoch if epochs.batches and not epochs.is_at_end else None
        if (
            epochs.steps_until(limit.epochs, 1) and not self._was_finished()
        ):  # Else a later loop skips.
            progress.skip(skipped, limit.epochs)
            restorer.skipped_steps = 0
            if unfinished == epochs.epoch and not epochs.is_at_end:
                stage.fill_again = fill_again
        total = self.start + epochs.steps_until(limit.epochs, self._accumulate or 1)
        progress.warn_of_schedule(total)
        return total

    def _was_finished(self) -> bool:
        return self.restored is not None and FINISHED in self.restored.meta["tags"]

    def _check_edits(self, limit: str, rows: str, record: _script.Record | None) -> None:
        """Raises if the run is finished, but with other settings. `rows` are those of a step."""
        if not self._saves or self._stage.is_past:
            return
        restorer, saved = self._parts.restorer, (record and record.inputs) or {}
        earlier, [rows_before] = saved.get(edits.LIMITS), saved.get(_ROWS, [rows])
        limits = edits.with_limit(earlier or (), limit)
        restorer.script.record_inputs({edits.LIMITS: limits, _ROWS: [rows]})
        if self._stage.is_live:
            return
        changed = []
        # A script may compute its batch size from its devices, and an evaluation may have no data.
        if (
            rows != rows_before
            and "0" not in (rows, rows_before)
            and not restorer.new_settings.has_moved
        ):
            changed = [edits.Change(f"{_ROWS} {rows_before} -> {rows}", edits.Effect.UNNAMED)]
        is_beyond = self.start > self.total or self._is_beyond_epochs
        is_stage = is_beyond and edits.is_earlier_stage(earlier, limit)
        is_finished = self.start >= self.total or self._was_finished()
        edits.report(self._job, self.start, changed, is_finished=is_finished and not is_stage)

    def _first_phase(self) -> _Phase:
        warn = logger.warning if self._ckpt.rank == 0 else logger.debug
        if self._stage.is_past:
            return _Phase.FINISHED
        if self._stage.is_live and self.start >= self.total:
            warn(
                "this loop has no step to train, because the loop before it has reached step %d, "
                "and total and epochs count from the beginning of the run",
                self.start,
            )
            return _Phase.FINISHED
        if self._was_finished():
            if self._ckpt.rank == 0:
                _status.report(
                    f"loop.finish() has ended this run at step {self.start}, so no step is left to "
                    "train. To train on from its weights, begin another run with init_from="
                )
            return _Phase.FINISHED
        if self.start > self.total:
            warn(
                "total is %d, but this run has reached step %d: the state is that of step %d, "
                "and no step is left to train",
                *(self.total, self.start, self.start),
            )
        elif self._saves and self.restored and self.start == self.total:
            self._job.start(self.start, is_finished=True)
        return _Phase.BETWEEN_STEPS if self.start < self.total else _Phase.FINISHED

    def _begin_step(self) -> Any:
        progress = self._progress
        self._phase = _Phase.IN_STEP
        step = progress.step + 1
        self._has_last_batch = False
        count = self._accumulate or 1
        if progress.epochs is not None:
            count = progress.epochs.begin_step(count)
            self._warn_of_wrong_length(self._length("epochs="))
        if progress.data is None:
            item: Any = step
        elif self._accumulate is None:
            item = (step, self._batch())
        else:
            item = (step, self._batches.take(self._batch, count))
        progress.step = step
        return item

    def _batch(self) -> Any:
        data = self._progress.data
        assert data is not None
        batch = data.next()
        if batch is not MISSING:
            self._has_last_batch |= data.batches == data.reader.length
            return batch
        self._progress.epochs = None  # It has counted the step that now has no batch.
        step = self._progress.step
        if step > self.start and self._ckpt.world_size == 1:  # Other ranks may still have data.
            self._save_last()
        raise InvalidError(
            f"the data has no batch for step {step + 1} of {self.total}: it is empty, or can be "
            "read only once. Pass data that can be iterated again, such as a DataLoader, or train "
            "for fewer steps"
        )

    def _end_step(self) -> None:
        if self._phase is _Phase.FINISHED:
            self._save()  # The rest of the step may have changed the state since `finish`.
            return
        self._phase = _Phase.BETWEEN_STEPS
        step = self._progress.step
        if not self._saves:
            return
        if step >= self.total:
            self._save_last()
            self._report_finish()
            return
        action = self._job.after_step(step)
        if action is Action.SAVE_AND_STOP:
            with replaced(self._job.modes, is_between_steps=True):
                self._save_last()
            self._job.stop(step)
        if action is Action.SAVE or self._metrics is not None or self._epoch_tags():
            with replaced(self._job.modes, is_between_steps=True):
                self._save()
        elif step == self.start + 1:
            self._progress.values()  # Raises now what a save would raise hours later.
            self._parts.schedule.skip(self._state)

    def _epoch_tags(self) -> list[str]:
        """Retention keeps the newest step with each tag, so these tags take turns."""
        count = self._keep_epochs
        return [f"epoch%{count}={self.epoch % count}"] if count and self.ends_epoch else []

    def _save_last(self, tags: list[str] | None = None) -> None:
        if self._saves:
            _abort.end_with(self._parts.session, self._progress.step)
            self._save(tags)

    def _save(self, tags: list[str] | None = None) -> None:
        if not self._saves:
            return
        if self._arrays and self._progress.step > self.start:
            self._arrays.check(self._progress.step, self._state)
        step = self._progress.step
        save = self._ckpt.save(
            step, self._state, metrics=self._metrics, tags=[*(tags or ()), *self._epoch_tags()]
        )
        if self._reported is not None and self._metrics is not None:
            self._reported.append(save)
        self._metrics = None
        self._warn_of_lone_report()

    def _warn_of_lone_report(self) -> None:
        if not self._reported:
            return
        states = [save.progress() for save in self._reported]
        lost = next((now for now in states if now.error and not now.ram), None)
        if lost is None:
            pairs = zip(self._reported, states, strict=True)
            self._reported = [save for save, now in pairs if not (now.ram or now.done)]
            return
        self._reported = None
        logger.warning(
            "step %d has no checkpoint, so keep_best cannot keep it for its metrics (%s). If only "
            "some ranks evaluate, still call report on every rank: the others pass no arguments",
            *(lost.step, lost.error),
        )
