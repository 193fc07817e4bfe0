"""`CountedPlace`: returns a prepared loader without a state to its batch within the epoch.

Such a loader draws its order when a pass over it begins. A checkpoint therefore has the generators
from before the pass, and the number of batches since. A resume repeats the pass up to there. If the
script iterates over the result of `skip_first_batches` instead, it gets only the order back.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import logging
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard

from tierkeep._loaders import checksums
from tierkeep._loaders.generators import Generators, States
from tierkeep._loaders.of_accelerate import Place, State
from tierkeep._loaders.readers import OTHER_ORDER
from tierkeep._run._changes import Changes

logger = logging.getLogger("tierkeep")


@dataclasses.dataclass
class _Pass:
    #: The generators before the pass.
    start: States
    #: Whether an earlier pass had started persistent workers, which draws a number only once.
    had_workers: bool
    batches: int = 0
    #: The checksum of the first batch.
    first: Any = None


#: Maps the ids of prepared loaders to their places.
_places: weakref.WeakValueDictionary[int, CountedPlace] = weakref.WeakValueDictionary()


class CountedPlace(Place):
    """`name` is for messages, and `ranks` is the size of the job."""

    def __init__(self, loader: Any, name: str, ranks: int, changes: Changes) -> None:
        super().__init__(loader)
        self._name, self._ranks = name, ranks
        self._generators = Generators(loader)
        self._has_workers = False
        #: The passes under way, each with the loader that the script iterates over.
        self._open: list[tuple[_Pass, Any]] = []
        #: The restored pass and its epoch, until the script has trained on from there.
        self._restored: _Pass | None = None
        self._epoch = 0
        #: Whether the restored loader had persistent workers, which this one has yet to start.
        self._lacks_workers = False
        _places[id(loader)] = self
        for kind in (DataLoaderShard, DataLoaderDispatcher):
            changes.patch(kind, "__iter__", _counting)

    def state_dict(self) -> State:
        now = self._restored
        if self._open:
            now, source = self._open[-1]
            now = None if source.end_of_dataloader else now
        own = self._generators.own()
        states = self._generators.states() if own else {}
        return super().state_dict() | {
            "pass": now and dict(vars(now)),
            "generators": {name: states[name] for name in own},
            "has_workers": self._has_workers or self._lacks_workers,
            "ranks": self._ranks,
        }

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        saved = state.get("pass")
        self._restored = _Pass(**saved) if saved else None
        self._epoch = state["epoch"]
        if state.get("ranks") == self._ranks:
            self._generators.load(state["generators"])
            self._lacks_workers = saved["had_workers"] if saved else state["has_workers"]
        elif saved:  # The generators may be those of another rank.
            self._restored = _Pass({}, False, saved["batches"])

    @property
    def is_within_epoch(self) -> bool:
        """Whether a restore has moved the loader into an epoch."""
        return self._restored is not None

    def is_skipped_by(self, other: Any) -> bool:
        """Whether `other`, which is not prepared, is this loader after `skip_first_batches`."""
        return self.is_within_epoch and other.dataset is self._loader.dataset

    def follow(self, source: Any, batches: Iterator[Any]) -> Iterator[Any]:
        """`batches` is a new pass over `source`, and has read nothing yet."""
        saved, is_own = self._restored, source is self._loader
        if self._lacks_workers and is_own:
            with self._generators.kept():
                iter(source.base_dataloader)
            self._has_workers, self._lacks_workers = True, False
        if saved is None or (is_own and source.iteration != self._epoch):
            now = _Pass(self._generators.states(), self._has_workers)
        else:
            now = dataclasses.replace(saved)
            # The other loader's first batch includes reading ahead, which may end the sampler.
            with self._generators.kept(except_for=() if is_own else self._generators.own()):
                self._generators.load(saved.start)
                head = list(itertools.islice(batches, 1))
                if is_own:
                    self._skip(saved, head, batches)
                else:
                    batches = itertools.chain(head, batches)
        self._has_workers |= is_own and bool(getattr(source, "persistent_workers", False))
        self._open.append(entry := (now, source))
        try:
            for batch in batches:
                if not now.batches:
                    now.first = checksums.checksum([batch])
                now.batches += 1
                yield batch
                self._restored = None  # Not before, because a script may only look at one batch.
            self._restored = None
        finally:
            self._open = [other for other in self._open if other is not entry]

    def _skip(self, saved: _Pass, head: list[Any], rest: Iterator[Any]) -> None:
        if saved.first not in (None, checksums.checksum(head)):
            logger.warning(
                "%s cannot continue at the exact row, because %s. %s",
                *(self._name, OTHER_ORDER.reason, OTHER_ORDER.advice),
            )
        logger.info("reading %d batches again, to reach the position in the data", saved.batches)
        for _ in itertools.islice(rest, saved.batches - 1):
            pass


def _counting(original: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    @functools.wraps(original)
    def iterate(loader: Any) -> Iterator[Any]:
        skipped = (place for place in list(_places.values()) if place.is_skipped_by(loader))
        place = _places.get(id(loader)) or next(skipped, None)
        return original(loader) if place is None else place.follow(loader, original(loader))

    return iterate
