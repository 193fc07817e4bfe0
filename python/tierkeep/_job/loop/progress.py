"""`Progress`: what a loop saves beside the script's state, in the record of each checkpoint.

# Invariants

- The state has the same form as without `loop`, so `restore` and older releases open it.
- What the state has is not stored again, so `exclude` still applies to it.
- A rank takes over another rank's generator only if both began with the same numbers.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import weakref
from typing import Any

from tierkeep._job.loaders import skip
from tierkeep._job.loaders.data import Data, reader_of
from tierkeep._job.loaders.generators import Generators, origin_of
from tierkeep._job.loaders.parts import parts_of
from tierkeep._job.loaders.position import Change, Position, change_of, strides
from tierkeep._job.loaders.readers import Context, Reader
from tierkeep._job.loop import old_record
from tierkeep._job.loop.epochs import Epochs, Report, agreed, steps_for
from tierkeep._job.loop.other_loaders import OtherLoaders
from tierkeep._restore._builder import without_tensors
from tierkeep._run._session import Session
from tierkeep._state import _markers, _tree
from tierkeep._state._rng import Rng, for_other_gpus, for_other_rank, separate
from tierkeep._state._script import Record, only_record
from tierkeep._state.torch import _rates
from tierkeep._state.torch._placement import moves, param_devices
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")


def _note_loader(others: OtherLoaders, objects: list[Any], reader: Reader) -> None:
    """A generator may drop its loader, so nothing here keeps that alive."""
    others.ignored.add(id(reader.data))
    objects += [weakref.ref(reader.data), *reader.generators.own().values()]


def ends_in(record: Record | None) -> list[int]:
    """The last steps of the loops before the one that has saved this record."""
    stored = record.loop if record else None
    return list(_markers.below(stored, ["ends"]) or ()) if stored else []


class Progress:
    """Create it before the restore, and call `load` after it. `earlier` is that of the loop before,
    whose place in the data it takes over if the data is the same object.
    """

    def __init__(
        self, state: Any, data: Any, accumulate: int, session: Session, earlier: Progress | None
    ) -> None:
        self._rank, self._world_size = session.rank, session.world_size
        self._accumulate = accumulate
        self._session = session
        objects = [live for _, live in _tree.leaves(state, tensors=False)]
        self._in_state = set(map(id, objects))
        self._schedulers = [_rates.unwrapped(one) for one in objects if _rates.is_scheduler(one)]
        self._rng = None if any(isinstance(live, Rng) for live in objects) else Rng()
        self._devices = param_devices(state)
        self._generators = Generators(data, state)
        self._given = data
        self._first_numbers = {} if data is None else self._generators.watcher()()
        self._objects: list[Any] = []
        self.data: Data | None = None
        if earlier is not None and (shared := earlier.reading_of(data)):
            self.data, self._others, self._objects = shared
        else:
            self._others = OtherLoaders(session.changes, parts_of(data).values())
        if data is not None and self.data is None:
            context = Context(
                self._generators,
                self._in_state,
                session.changes,
                functools.partial(_check, session),
            )
            on_loader = functools.partial(_note_loader, self._others, self._objects)
            context = context._replace(on_loader=on_loader)
            self.data = Data(reader_of(data, context), is_first_rank=self._rank == 0)
        first = self._first_numbers.items()
        self._origins = {name: origin_of(state) for name, state in first}
        self._record: Record | None = None
        self._saved: dict[str, Any] = {}
        #: The saved position, if the job has no step left and so does not move the data there.
        self._unmoved: dict[str, Any] = {}
        self._is_checked = False
        #: The newest step that was handed out.
        self.step = 0
        #: The last steps of the earlier loops.
        self.ends: list[int] = []
        #: Only with `epochs=`.
        self.epochs: Epochs | None = None

    def reading_of(self, data: Any) -> tuple[Data, OtherLoaders, list[Any]] | None:
        """What a later loop takes over, if this is its `data` too."""
        if self.data is None or data is not self._given:
            return None
        return self.data, self._others, self._objects

    def objects(self) -> list[Any]:
        """Those whose states `values` has. The list grows when a generator reads a new loader."""
        parts = parts_of(self.data.reader.data).values() if self.data else ()
        iterables = [part for part in parts if _tree.children(part) is None]
        self._objects[:] = [self._rng, *iterables, *self._generators.own().values()]
        return self._objects

    def values(self) -> dict[str, Any]:
        """What a save stores. The first call checks that it can."""
        members: dict[str, Any] = {"step": self.step, "loaders": self._others.started()}
        if self.ends:
            members["ends"] = self.ends
        if self._rng is not None:
            members["rng"] = self._rng.state_dict()
        if self.data is None:
            return members
        if self._unmoved:
            return {**self._unmoved, **members}
        names = sorted(self._generators_beside())
        states = self._generators.states() if names else {}
        members["generators"] = {name: states[name] for name in names}
        members["origins"] = self._origins
        members["position"] = dict(vars(self.data.position()))
        members["accumulate"] = self._accumulate
        if self.epochs is not None:
            members["epochs"] = dataclasses.asdict(self.epochs)
        if not self._is_checked:
            self._check(members["position"]["details"], type(self.data.reader.data).__name__)
        return members

    def _generators_beside(self) -> set[str]:
        """The names of the data's generators that the state does not have."""
        own = self._generators.own()
        return {name for name, one in own.items() if id(one) not in self._in_state}

    def _check(self, details: dict[str, Any], name: str) -> None:
        try:
            _check(self._session, details)
        except InvalidError as error:
            raise InvalidError(
                f"loop cannot store the position of the {name}. Let its state_dict return only "
                f"plain values and arrays, or see the advice here: {error}"
            ) from None
        self._is_checked = True

    def load(self, record: Record | None, step: int, seeds: dict[str, int]) -> None:
        """Restores the global generators. `seeds` are their checksums from before the restore."""
        self.step = step
        self._record = record
        self._saved = self._members(record)
        self._others.earlier = self._saved.get("loaders", [])
        if record is None or self._rng is None or "rng" not in self._saved:
            return
        state = self._saved["rng"]
        if record.rank == self._rank:
            moved = moves(record.param_devices, self._devices)
            self._rng.load_state_dict(for_other_gpus(state, moved))
        elif self._rng.has_other_seed(state):
            self._rng.load_for_rank(state, self._rank)
        else:
            self._rng.load_state_dict(for_other_rank(state))
            separate(self._rank, seeds, record.seeds or {})

    def load_position(self, *, is_needed: bool, for_epochs: bool = False) -> None:
        """Moves the data to where it was after `step`. Without `is_needed`, only to that epoch."""
        if self.data is None:
            return
        if not is_needed:
            self._unmoved = self._saved
            epoch = self._saved.get("position", {}).get("epoch", 0)
            self.data.move_to(Position(epoch), Change())
            if self._record is not None:  # A later loop may draw from them.
                self._generators.load(
                    self._change(self._record).taken(self._saved.get("generators", {}))
                )
            return
        position = self._position()
        if position is None or self._record is None:
            if self.step:
                is_in_state = id(self.data.reader.data) in self._in_state
                self.data.move_after(self.step * self._accumulate, is_in_state=is_in_state)
            return
        unsaved = self._generators_beside() - self._saved["generators"].keys()
        change = self._change(self._record)._replace(unsaved=unsaved, follows_length=for_epochs)
        self._generators.load(change.taken(self._saved["generators"]))
        self.data.move_to(position, change)

    def follow(self, earlier: Progress) -> None:
        """In place of `load` and `load_position`, for a loop that begins with the live state. Other
        data than that of the `earlier` loop begins the next epoch.
        """
        self.step = earlier.step
        if earlier._unmoved and earlier.data is not None:
            earlier._saved, earlier._unmoved = earlier._unmoved, {}
            with earlier._generators.kept():
                earlier.load_position(is_needed=True)
        if self.data is None or earlier.data is None:
            return
        if self.data is earlier.data:
            self.epochs = earlier.epochs
            return
        earlier.data.leave()
        if self.data.reader.length is not None:
            at = earlier.epochs or earlier.data
            self.data.move_to(Position(at.epoch + (at.batches > 0)), Change())

    def keeping_numbers(self) -> contextlib.AbstractContextManager[None]:
        """Undoes what the block draws from the global generators and from those of the data."""
        return self._generators.kept()

    def count_epochs(self, *, with_all_ranks: bool) -> Epochs:
        """After `load_position`: from now on, the steps follow the epochs."""
        assert self.data is not None
        own = Report(self.data.reader.length or 1, self.data.epoch, self.data.batches)
        position = self._position()
        saved = self.epochs
        is_unmoved = position is not None and (position.epoch, position.batches) == own[1:]
        if is_unmoved and "epochs" in self._saved:
            saved = Epochs(**self._saved["epochs"])

        def judge(reports: list[Any]) -> tuple[int, ...]:
            return dataclasses.astuple(agreed([Report(*report) for report in reports], saved))

        answer = self._session.decide(lambda: own, judge) if with_all_ranks else judge([own])
        self.epochs = Epochs(*answer)
        return self.epochs

    def skip(self, steps: int, epochs: int | None) -> None:
        """Leaves out the batches of the next `steps`. `epochs` is the loop's limit."""
        if not steps or self.data is None:
            return
        batches, counter = steps * self._accumulate, self.epochs
        if counter is not None and epochs is not None:
            left = (epochs - counter.epoch) * counter.length - counter.batches
            batches = sum(counter.begin_step(self._accumulate) for _ in range(steps))
            skip.check(steps, batches, max(left, 0), "the last epoch ends")
        skip.drop(self.data.next, steps, batches, "the data ends", logs=self._rank == 0)

    def warn_of_other_length(self, total: int) -> None:
        """After `load_position`, for a loop whose `total` may have been computed from epochs."""
        lengths = self._other_steps_per_epoch()
        if lengths is None or self.data is None:
            return
        batches = self.data.batches + (total - self.step) * self._accumulate
        logger.warning(
            "an epoch had %d steps when this checkpoint was saved, and has %d now. So step %d, the "
            "last one, comes after %.3g epochs, and the step number no longer shows where an epoch "
            "ends. To train for a number of epochs, pass epochs= in place of total, and use "
            "loop.ends_epoch",
            *(*lengths, total, self.data.epoch + batches / (self.data.reader.length or 1)),
        )

    def warn_of_schedule(self, total: int) -> None:
        """After `count_epochs`, if a scheduler has been stepped more often than once an epoch."""
        lengths = self._other_steps_per_epoch()
        if lengths is None or self.data is None or total == self.step:
            return
        counts = [getattr(one, "last_epoch", 0) for one in self._schedulers]
        if max(counts, default=0) > self.data.epoch + 1:
            logger.warning(
                "an epoch had %d steps when this checkpoint was saved, and has %d now, so the run "
                "now ends at step %d. The learning rate schedule continues from step %d. If it is "
                "to end with the run, give it %d steps",
                *(*lengths, total, self.step, total),
            )

    def _other_steps_per_epoch(self) -> tuple[int, int] | None:
        """At the save and now, if they differ. Only the first rank gets them."""
        saved = self._position()
        if saved is None or self.data is None or self._rank != 0:
            return None
        now = self.data.reader.new_epoch(0)
        if not now.length or self.data.epoch != saved.epoch:
            return None  # The data has other rows, which has a warning of its own.
        before, after = strides(saved, now)
        length = saved.length or max(round(now.length * after / before), 1)
        steps_before = steps_for(length, self._saved.get("accumulate", self._accumulate))
        steps_now = steps_for(now.length, self._accumulate)
        return None if steps_before == steps_now else (steps_before, steps_now)

    def forget_saved(self) -> None:
        """The data has what it needs of the restored record, which may be large."""
        self._saved = {}

    def _position(self) -> Position | None:
        if "position" not in self._saved or self._saved["step"] != self.step:
            return None
        return Position.of(self._saved["position"])

    def _change(self, record: Record) -> Change:
        saved = record.rank, record.world_size or self._world_size
        origins = self._saved.get("origins", {})
        return change_of(saved, (self._rank, self._world_size), origins, self._origins)

    def _members(self, record: Record | None) -> dict[str, Any]:
        if record is None or not record.loop:
            return {}
        if isinstance(record.loop, str):
            return old_record.members(record.loop, self._first_numbers)
        members: dict[str, Any] = without_tensors(record.loop, self._session.allow_pickle)
        return members


def _check(session: Session, values: dict[str, Any]) -> None:
    """Raises the `InvalidError` that a save with these values beside the state would raise."""
    session.handle.examine(only_record(values))
