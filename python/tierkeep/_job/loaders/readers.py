"""`Reader`, the base of all ways to return to a batch within an epoch, and the simplest of them."""

from __future__ import annotations

import abc
import copy
import itertools
import math
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from tierkeep._base._changes import Changes
from tierkeep._job.loaders.generators import Generators
from tierkeep._job.loaders.parts import Counters, length_of, samplers_of, set_epoch
from tierkeep._job.loaders.position import Change, Position
from tierkeep._state import _encoded, _tree
from tierkeep._state._variables import attributes
from tierkeep.errors import InvalidError


class Context(NamedTuple):
    """What the readers of one loop share."""

    generators: Generators
    #: The ids of the objects in the script's state.
    in_state: Collection[int]
    changes: Changes
    #: Raises `InvalidError` for values that a checkpoint cannot store.
    check: Callable[[dict[str, Any]], None]
    #: Whether a wrapper or a framework iterates over the data, and so calls `set_epoch` itself.
    is_inner: bool = False
    #: Whether the script may have moved its sampler or its stream to the position already.
    may_be_moved: bool = False
    #: Is called with the reader of each loader that is found only when the data reads it.
    on_loader: Callable[[Reader], None] = lambda reader: None


class Doubt(NamedTuple):
    """Why the batches after a resume may not be those that were still to come."""

    reason: str
    advice: str
    #: Whether it also holds for a position at the end of an epoch.
    outlasts_epoch: bool = False


OTHER_ORDER = Doubt(
    "it does not begin as it did before the restart",
    "Make the order depend only on set_epoch and on seeded generators, and shuffle a new list in "
    "each epoch",
)

NOT_SKIPPED = Doubt(
    "it does not begin as it did before the restart, so tierkeep has skipped nothing, which is "
    "right only if your script restores the position itself",
    OTHER_ORDER.advice,
)


def cannot_follow(change: Change) -> Doubt:
    if not change.worlds and not change.has_other_batches:
        return Doubt(
            "this rank has the position of another rank, which fits only if their states are equal",
            "If they are not, let all ranks save",
        )
    return Doubt(
        f"{change.in_words()}, and this data has no position that fits both",
        "A change at the end of an epoch affects no row",
    )


class Reader(abc.ABC):
    """Iterates over one kind of data."""

    kind: str
    #: Whether it needs `Position.start`.
    repeats_draws = False

    def __init__(self, data: Any, context: Context) -> None:
        self.data = data
        self.context = context
        self.generators = context.generators
        #: `resume` sets this.
        self.doubt: Doubt | None = None
        #: `resume` sets this if the position now follows another number of batches.
        self.batches: int | None = None
        #: From this `time.monotonic()` on, a resume that reads batches again says so.
        self.slow_at = math.inf
        #: The number of batches in an epoch. Some samplers shuffle in order to count them.
        self.length: int | None = None
        counters = Counters(lambda: samplers_of(data))
        with self.generators.kept():
            self.length = length_of(data)
        counters.load({})

    def rows(self) -> int | None:
        """The size of the data set, if it has a fixed one."""
        return length_of(attributes(self.data).get("dataset"))

    def replicas(self) -> int:
        """Among how many ranks the sampler deals out the rows."""
        return 1

    def batch_size(self) -> int:
        return size_or_one(attributes(self.data).get("batch_size"))

    def new_epoch(self, epoch: int) -> Position:
        """The position before the first batch. Call it before `begin`."""
        start = self.generators.states() if self.repeats_draws else {}
        form = (self.kind, self.rows(), self.replicas(), self.batch_size(), self.length)
        return Position(epoch, 0, start, {}, *form)

    def weakness(self) -> str | None:
        """Why any resume may miss the position, and what helps. Known once an epoch has begun."""
        return None

    def can_replay(self) -> bool:
        """Whether `begin` repeats an epoch of an earlier start, given its generators."""
        return True

    def has_own_position(self) -> bool:
        """Whether `resume` finds the row by a state, whatever `Position.batches` is."""
        return False

    def state_between_passes(self) -> dict[str, Any]:
        """For a loader inside a wrapper: the details that `begin_again` needs."""
        return {}

    def begin_again(self, origin: Position, change: Change) -> Iterator[Any]:
        """Repeats, from its first batch, a pass that an earlier start has begun."""
        self.generators.load(origin.start)
        return self.begin(origin.epoch)

    def doubt_of_replay(self, at: Position, change: Change) -> Doubt | None:
        """After `begin_again` with a `change`: the verdict that `resume` would have given."""
        return cannot_follow(change)

    def details_after_pass(self) -> dict[str, Any]:
        """For a framework that is about to begin another pass: what `load_after_pass` needs."""
        return {}

    def load_after_pass(self, details: dict[str, Any], change: Change) -> None:
        """Makes `begin` follow a pass of an earlier start. The caller undoes the draws."""
        return

    def drop_pass(self) -> None:
        """The script has left the pass, so its workers may end."""
        return

    def storable(self, details: dict[str, Any]) -> dict[str, Any]:
        """`details`, or none of them if a checkpoint cannot store them."""
        try:
            self.context.check(details)
        except InvalidError:
            return {}
        return details

    def set_epoch(self, epoch: int) -> None:
        if not self.context.is_inner:
            set_epoch(self.data, epoch)

    def begin(self, epoch: int) -> Iterator[Any]:
        """The batches of an epoch. It draws the same random numbers as a plain `for` loop."""
        self.set_epoch(epoch)
        iterator: Iterator[Any] = iter(self.data)
        return iterator

    def details(self, batches: int) -> dict[str, Any]:
        """`Position.details` after so many batches."""
        return {}

    def details_for_later(self, batches: int) -> Callable[[], dict[str, Any]]:
        """Returns today's `details` even after another batch has been read."""
        details = copy.deepcopy(self.details(batches))
        return lambda: details

    @abc.abstractmethod
    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        """The rest of an epoch, after `at.batches` of today's batches. All else in `at` is as it
        was saved. The caller undoes the draws.
        """


def size_or_one(size: Any) -> int:
    return size if type(size) is int and size > 0 else 1


def accessors_of(holder: Any) -> Any:
    """An object with `state_dict` and `load_state_dict` for `holder`; None if it has no state."""
    # Accelerate's loaders have both methods, but they work only with this option.
    if _tree.is_object(holder) and attributes(holder).get("use_stateful_dataloader", True):
        return holder
    return _encoded.accessors(holder)


def nexts(iterator: Iterator[Any]) -> Iterator[Any]:
    """The items, without another call of `__iter__`, which rewinds some iterators."""
    return map(next, itertools.repeat(iterator))


class ByIndex(Reader):
    """A list of batches, or another sequence."""

    kind = "index"

    def rows(self) -> int:
        return len(self.data)

    def batch_size(self) -> int:
        return 1

    def begin(self, epoch: int) -> Iterator[Any]:
        return self._from(epoch, 0)

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        return self._from(at.epoch, at.batches)

    def _from(self, epoch: int, first: int) -> Iterator[Any]:
        if attributes(self.data):
            self.set_epoch(epoch)
        return map(self.data.__getitem__, range(first, len(self.data)))
