"""The ways to return to a batch within an epoch. `data.reader_of` chooses one."""

from __future__ import annotations

import abc
import copy
import itertools
import logging
from collections.abc import Iterator, Sized
from dataclasses import dataclass, field
from typing import Any

from tierkeep import _advice
from tierkeep._loop.parts import Generators, States, set_epoch
from tierkeep._loop.values import checksum, decode, encode
from tierkeep._state import _encoded, _tree
from tierkeep._state._variables import attributes
from tierkeep._torch import _data_position, _loader_start
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

_GIVE_STATE = "Use torchdata's StatefulDataLoader, or give the data state_dict and load_state_dict"


@dataclass
class Position:
    """A place in the data, as a checkpoint stores it."""

    epoch: int = 0
    #: How many batches of this epoch were handed out.
    batches: int = 0
    #: The generators as they were before this epoch.
    start: States = field(default_factory=dict)
    #: What the reader needs besides.
    details: dict[str, Any] = field(default_factory=dict)
    #: `Reader.kind`, `rows`, `replicas` and `batch_size` at the save.
    kind: str = ""
    rows: int | None = None
    replicas: int = 1
    batch_size: int = 1


class Reader(abc.ABC):
    """Iterates over one kind of data."""

    kind: str
    #: Whether it needs `Position.start`.
    repeats_draws = False

    def __init__(self, data: Any) -> None:
        self.data = data
        self.generators = Generators(data)

    def rows(self) -> int | None:
        """The size of the data set, if it has a fixed one."""
        return length_of(attributes(self.data).get("dataset"))

    def replicas(self) -> int:
        """Among how many ranks the sampler deals out the rows."""
        return 1

    def batch_size(self) -> int:
        return 1

    def weakness(self) -> str | None:
        """Why a resume may miss the position, and what helps. Known once an epoch has begun."""
        return None

    def begin(self, epoch: int) -> Iterator[Any]:
        """The batches of an epoch. It draws the same random numbers as a plain `for` loop."""
        set_epoch(self.data, epoch)
        iterator: Iterator[Any] = iter(self.data)
        return iterator

    def details(self, batches: int) -> dict[str, Any]:
        """`Position.details` after so many batches."""
        return {}

    @abc.abstractmethod
    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        """The rest of an epoch. The caller undoes its draws. `is_own`: this rank has saved `at`,
        with the same number of ranks and the same batch size.
        """


def length_of(data: Any) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) else None
    except (TypeError, NotImplementedError):  # A loader over a stream.
        return None


def accessors_of(holder: Any) -> Any:
    """An object with `state_dict` and `load_state_dict` for `holder`; None if it has no state."""
    # Accelerate's loaders have both methods, but they work only with this option.
    if _tree.is_object(holder) and attributes(holder).get("use_stateful_dataloader", True):
        return holder
    return _encoded.accessors(holder)


def warn_of_other_order(at: Position) -> None:
    logger.warning(
        "epoch %d of the data does not begin as it did before the restart, so its remaining "
        "batches may repeat some rows and miss others. Make the order depend only on set_epoch "
        "and on seeded generators, and shuffle a new list in each epoch",
        at.epoch,
    )


def _stored(holder: Any) -> Any:
    state = accessors_of(holder).state_dict()
    try:
        return encode(state)
    except TypeError as error:
        raise InvalidError(
            f"loop cannot store the position of the {type(holder).__name__}, because it contains "
            f'a {error}. Add that object to the state too, as in {{"data": data}}'
        ) from None


class ByIndex(Reader):
    """A list of batches, or another sequence."""

    kind = "index"

    def rows(self) -> int:
        return len(self.data)

    def begin(self, epoch: int) -> Iterator[Any]:
        return self._from(epoch, 0)

    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        return self._from(at.epoch, at.batches)

    def _from(self, epoch: int, first: int) -> Iterator[Any]:
        if attributes(self.data):
            set_epoch(self.data, epoch)
        return map(self.data.__getitem__, range(first, len(self.data)))


class ByState(Reader):
    """Data whose `holder` has the position as its state. If the script's state has the holder,
    the restore has loaded it already.
    """

    kind = "state"

    def __init__(self, data: Any, holder: Any, *, is_in_state: bool) -> None:
        super().__init__(data)
        self._holder = holder
        self._is_in_state = is_in_state

    def details(self, batches: int) -> dict[str, Any]:
        return {} if self._is_in_state else {"state": _stored(self._holder)}

    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        holder = accessors_of(self._holder)
        if "state" in at.details:
            set_epoch(self.data, at.epoch)
            _load(holder, decode(at.details["state"]), is_own=is_own)
        elif self._is_in_state:
            restored = copy.deepcopy(holder.state_dict())
            set_epoch(self.data, at.epoch)
            if checksum(holder.state_dict()) != checksum(restored):  # It has rewound the data.
                holder.load_state_dict(restored)
        else:
            return _after(self.begin(at.epoch), at.batches)
        iterator: Iterator[Any] = iter(self.data)
        return iterator


def _load(holder: Any, state: Any, *, is_own: bool) -> None:
    if not is_own:
        logger.warning(
            "the position in the data was saved by another rank, or with another number of ranks. "
            "If each rank reads its own part, this epoch repeats some rows and misses others"
        )
    holder.load_state_dict(state)


class ByLoaderState(ByState):
    """torchdata's `StatefulDataLoader`, whose position also fits other workers and ranks."""

    kind = "torchdata"

    def replicas(self) -> int:
        return _data_position.replicas(self.data) or 1

    def weakness(self) -> str | None:
        if self._is_in_state:
            return None  # The restore has warned.
        return _data_position.inexact(self.data, [self.data.generator])

    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        loader = self.data
        if "state" in at.details:
            _loader_start.defer(loader)
            worlds = _data_position.WorldSizes(at.replicas, self.replicas())
            saved = decode(at.details["state"])
            with _advice.without_arguments():
                state = _data_position.fitted(loader, loader.state_dict(), saved, worlds, "data")
                has_other_rows = not is_own and _data_position.replicas(loader) is None
                _load(loader, state, is_own=not has_other_rows)
                _loader_start.defer(loader)
        elif not self._is_in_state:
            return _after(self.begin(at.epoch), at.batches)
        if loader.state_dict().get("_iterator_finished"):
            return iter(())  # The loader would begin the next epoch under this one's number.
        return self.begin(at.epoch)


class ByIterator(Reader):
    """Any other iterable. Unless its iterator has a state, a resume reads the epoch again."""

    kind = "iterator"
    repeats_draws = True

    def __init__(self, data: Any) -> None:
        super().__init__(data)
        self._stateful: Any = None
        #: The checksum of the epoch's first batch.
        self._first: int | None = None

    def weakness(self) -> str | None:
        if self._stateful is not None or length_of(self.data) is not None:
            return None
        if isinstance(self.data, Iterator):
            return (
                "it is an iterator without a state. If it begins with the same batch after a "
                "restart, loop reads and drops all batches so far, and otherwise none. If it wraps "
                "a loader, pass that instead: loop repeats it for each epoch"
            )
        return (
            "it has no state and no length, so a resume reads and drops the epoch's batches so "
            f"far. That is right only if they come in the same order. {_GIVE_STATE}"
        )

    def begin(self, epoch: int) -> Iterator[Any]:
        iterator = super().begin(epoch)
        if accessors_of(iterator) is not None:
            self._stateful = iterator
            return iterator
        rest = _nexts(iterator)
        first = list(itertools.islice(rest, 1))
        if first:
            self._first = checksum(first)
        return itertools.chain(iter(first), rest)

    def details(self, batches: int) -> dict[str, Any]:
        if self._stateful is not None:
            return {"state": _stored(self._stateful)}
        return {"first": self._first}

    def resume(self, at: Position, *, is_own: bool) -> Iterator[Any]:
        self.generators.load(at.start)
        iterator = self.begin(at.epoch)
        if self._stateful is not None and "state" in at.details:
            _load(accessors_of(iterator), decode(at.details["state"]), is_own=is_own)
            return iterator
        first = at.details.get("first")
        if is_own and first not in (None, self._first):
            if isinstance(self.data, Iterator) and length_of(self.data) is None:
                self._first = first
                return iterator  # It has not begun again: its source keeps the position.
            warn_of_other_order(at)
        return _after(iterator, at.batches)


def _nexts(iterator: Iterator[Any]) -> Iterator[Any]:
    """The items, without another call of `__iter__`, which rewinds some iterators."""
    return map(next, itertools.repeat(iterator))


def _after(iterator: Iterator[Any], batches: int) -> Iterator[Any]:
    logger.info("reading %d batches again, to reach the position in the data", batches)
    for _ in itertools.islice(_nexts(iterator), batches):
        pass
    return iterator
