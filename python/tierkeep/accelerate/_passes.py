"""`FollowedPlace`: lets the script read a prepared loader through `_job/loaders/followed.py`.

A loader is within a pass while the script has an iterator that has not reached the last batch. A
stateful loader stays there after the script has left the loop, as it does in `save_state`.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import logging
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard, SkipBatchSampler

from tierkeep._job.loaders import skip
from tierkeep._job.loaders.followed import Followed, Pass, Shared
from tierkeep._job.loaders.of_accelerate import Place, State
from tierkeep._state import _markers
from tierkeep._state._markers import PER_RANK
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _data_position
from tierkeep._tierkeep import Found
from tierkeep.accelerate._common import numbered

logger = logging.getLogger("tierkeep")

#: Maps the ids of prepared loaders to their places.
_places: weakref.WeakValueDictionary[int, FollowedPlace] = weakref.WeakValueDictionary()


class FollowedPlace(Place):
    """`name` is for messages."""

    def __init__(self, loader: Any, name: str, shared: Shared) -> None:
        super().__init__(loader)
        self._name, self._shared = name, shared
        self._followed = Followed(loader, name, shared)
        #: The passes under way, oldest first, and the newest pass of a stateful loader.
        self._open: list[Pass] = []
        self._newest: Pass | None = None
        #: Whether a reader is calling the loader, and so must get Accelerate's own iterator.
        self.is_reading = False
        self._restored_epoch = 0
        #: The steps and the batches that the next pass leaves out.
        self.skipped = 0, 0
        #: Whether the run has ever done that, so that the script's count may not show its place.
        self._has_skipped = False
        #: Whether the script has not moved on since the restore.
        self._is_restored = False
        #: Set it before a restore. Checkpoints up to 0.3.0 lack it in the state of a loader.
        self.saved_ranks = shared.ranks
        _places[id(loader)] = self
        for kind in (DataLoaderShard, DataLoaderDispatcher):
            shared.changes.patch(kind, "__iter__", _following)

    def state_dict(self) -> State:
        current = self._newest or next(reversed(self._open), None)
        place = current.place() if current and not self._loader.end_of_dataloader else None
        own = self._followed.state_dict(place)
        skip_mark = {"has_skipped": True} if self._has_skipped else {}
        return super().state_dict() | skip_mark | {PER_RANK: _with_state(own, None)}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self._open, self._newest = [], None
        self._has_skipped, self._is_restored = state.get("has_skipped", False), True
        if own := state.get(PER_RANK) or self._of_earlier_release(state):
            self._followed.load(_with_state(own, state["place"]))
        self._loader.iteration = self._restored_epoch = state["epoch"]

    def _of_earlier_release(self, state: State) -> State | None:
        """Only a stateful loader had a position, and that has no numbers of rows or ranks."""
        if not self._loader.use_stateful_dataloader and self._shared.rank == 0:
            logger.warning(
                "an earlier release has saved %s without its position, so its epoch starts again, "
                "unless your script calls skip_first_batches. Later checkpoints have the position",
                self._name,
            )
        if not self._loader.use_stateful_dataloader or not state["place"]:
            return None
        batches = _data_position.batches_in_epoch(self._loader.base_dataloader, state["place"])
        if not batches:
            return None
        if self.saved_ranks != self._shared.ranks and self._shared.rank == 0:
            logger.warning(
                "%s was saved by %d ranks and an earlier release, and the job has %d ranks now. "
                "This epoch may repeat or skip rows",
                *(self._name, self.saved_ranks, self._shared.ranks),
            )
        position = self._followed.reader.new_epoch(state["epoch"])
        position.batches = batches
        return self._followed.state_dict({"passes": 1, "counters": {}, "position": vars(position)})

    @property
    def is_within_pass(self) -> bool:
        """After a restore."""
        return self._followed.position is not None

    def is_skipped_by(self, other: Any) -> bool:
        """Whether `other` is this loader after `skip_first_batches`, and must get its position."""
        has_place = self.is_within_pass or self._overrules_script()
        return has_place and _skipped_batches(other, self._loader) is not None

    def _overrules_script(self) -> bool:
        """A script's own count of its batches, for `skip_first_batches`, lacks the skipped ones."""
        return self._is_restored and (self._has_skipped or self.skipped[0] > 0)

    def follow(self, source: Any) -> Iterator[Any]:
        """A pass over `source`, which is the loader or the result of `skip_first_batches`."""
        if self.is_within_pass and self._shared.on_continue is not None:
            self._shared.on_continue()
        current = self._reading(functools.partial(self._begin, source))
        try:
            if self.skipped[0]:
                self._reading(functools.partial(self._skip, current))
            while (batch := self._reading(lambda: next(current, MISSING))) is not MISSING:
                if current not in self._open:
                    self._open.append(current)
                    self._newest = current if self._loader.use_stateful_dataloader else None
                source.end_of_dataloader = self._loader.end_of_dataloader
                yield batch
                self._followed.forget()  # Not before, because a script may only look at one batch.
                self.skipped, self._is_restored = (0, 0), False
            self._followed.forget()
        finally:
            self._open = [other for other in self._open if other is not current]
            if not any(other.data.reader is current.data.reader for other in self._open):
                current.data.reader.drop_pass()

    def _skip(self, current: Pass) -> None:
        """Stays within the epoch, because the script may save at its end."""
        skip.drop(
            lambda: next(current, MISSING),
            *self.skipped,
            "the epoch ends",
            logs=self._shared.rank == 0,
            was_last=lambda: self._loader.end_of_dataloader,
        )
        self._has_skipped = True

    def _begin(self, source: Any) -> Pass:
        followed, position, is_nested = self._followed, self._followed.position, bool(self._open)
        if position is not None and source is not self._loader and not self._overrules_script():
            skipped = _skipped_batches(source, self._loader) or 0
            if skipped not in (position.batches, followed.batches_done()):
                today = followed.reader.new_epoch(position.epoch)
                position = dataclasses.replace(today, batches=skipped, start=position.start)
        elif position is None or self._loader.iteration != self._restored_epoch:
            return followed.begin(self._loader.iteration, is_nested=is_nested)
        return followed.resume(position, is_nested=is_nested)

    def _reading(self, read: Callable[[], Any]) -> Any:
        self.is_reading = True
        try:
            return read()
        finally:
            self.is_reading = False


def _with_state(own: State, state: State | None) -> State:
    """A checkpoint has the state of a stateful loader only once, outside its position."""
    position = own.get("position")
    if position is None or position["kind"] != "state":
        return own
    return own | {"position": position | {"details": position["details"] | {"state": state}}}


def _skipped_batches(other: Any, loader: Any) -> int | None:
    """`count`, if `other` is the result of `skip_first_batches(loader, count)`. That function puts
    its own sampler around the loader's, or gives the count to a new loader of the same stream.
    """
    if other.dataset is not loader.dataset or other.collate_fn is not loader.collate_fn:
        return None
    for sampler in (other.batch_sampler, other.sampler):
        if isinstance(sampler, SkipBatchSampler):
            is_own = any(
                sampler.batch_sampler is one for one in (loader.batch_sampler, loader.sampler)
            )
            return sampler.skip_batches if is_own else None
    return (other.skip_batches or None) if other.batch_size == loader.batch_size else None


def unprepared(found: Found, count: int) -> list[str]:
    """The keys of the saved loaders beyond the `count` that are prepared now. A script may prepare
    a new one for each evaluation.
    """
    keys = (numbered("dataloader", index) for index in itertools.count(count))
    extra = list(itertools.takewhile(lambda key: _markers.at(found.tree, key) is not None, keys))
    for key in extra if found.rank == 0 else ():
        if _markers.at(found.tree, key, PER_RANK, "position") is not None:
            logger.warning(
                "%s was saved within an epoch, but is not prepared now, so it will begin at its "
                "first batch. If it has training data, prepare it before the restore",
                key,
            )
    return extra


def _following(original: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    @functools.wraps(original)
    def iterate(loader: Any) -> Iterator[Any]:
        place = _places.get(id(loader))
        if place is None:
            place = next((one for one in list(_places.values()) if one.is_skipped_by(loader)), None)
        return original(loader) if place is None or place.is_reading else place.follow(loader)

    return iterate
