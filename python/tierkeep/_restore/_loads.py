"""`Loads`: lets objects load their state with code of their own: schedulers, scalers, data loaders,
modules with hooks. This code may refuse a state.

# Invariants

- Each object loads once, even if the state has it at several paths. `load_state_dict` need not be
  idempotent: Megatron's scheduler advances by the saved number of steps.
- An object that may read other parts of the state while it loads (it may keep a copy of weights,
  for instance) loads after them. All others load before any other live memory changes. See `Stage`.
- If one object refuses, the restore is undone: objects, tensors, containers, and the random number
  generators of the process. One error names the object. If something could not be undone, because
  there was no room to copy it (`_OLD_BYTES_MAX`), the error says so.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from tierkeep._base import _advice
from tierkeep._base._notes import add_note
from tierkeep._restore._backup import Backup
from tierkeep._state import _encoded, _jax_refs, _tree
from tierkeep._state._rng import Rng
from tierkeep._state.torch import _data_position
from tierkeep._state.torch._addresses import Addresses, Surroundings
from tierkeep._state.torch._copies import copied, counters, is_tensor_or_array
from tierkeep._state.torch._named_optimizer import NamedOptimizer
from tierkeep.errors import InvalidError, MismatchError, TierkeepError

logger = logging.getLogger("tierkeep")

# Old tensors are copied so that a restore can be undone. All copies together take at most this many
# bytes. What would exceed this is overwritten without a copy.
_OLD_BYTES_MAX = 1 << 30


class Stage(enum.IntEnum):
    """When an object loads. Objects of one stage load in the order of the saved tree."""

    #: Before any other live memory changes. All other stages follow the tensors and plain values.
    EARLY = enum.auto()
    MODULE = enum.auto()
    OPTIMIZER = enum.auto()
    #: An object that holds a tensor, a module or an optimizer.
    HOLDER = enum.auto()
    #: An object of tierkeep's adapters. It calls hooks of its trainer, which need all other state.
    ADAPTER = enum.auto()


@dataclass(slots=True)
class Load:
    """One object that loads by itself."""

    where: str
    live: Any
    stage: Stage
    #: Loads the saved state. Call it after the tensors of that state are read.
    load: Callable[[], Any]
    #: The object's `state_dict()` from before the restore.
    old: Any = None
    #: Loads `old` again. None if the plan has checked the state, so that the object cannot refuse.
    reload: Callable[[Any], Any] | None = None
    #: `old` has its own tensors, so that loading cannot change it.
    is_copied: bool = False
    #: The names to load, for a module: different paths may restore different parts of it.
    names: frozenset[str] = frozenset()
    has_begun: bool = False
    #: The tensors that its optimizers and schedulers had before it loaded.
    addresses: Addresses | None = None


class Loads:
    """Lets all such objects of a state load, or none."""

    def __init__(self) -> None:
        self._rows: dict[tuple[int, frozenset[str]], Load] = {}
        self._loaded: list[Load] = []
        self._bytes_left = _OLD_BYTES_MAX
        self.backup = Backup()
        self.surroundings = Surroundings()
        #: How many objects were found inside the states of other objects.
        self.nested = 0
        self._has_backup = self._is_overwritten = False
        #: If one restore has several plans: the loads of all of them, which are undone together.
        self.group = [self]
        #: The random numbers of the process from before the restore, because a data loader draws
        #: some when it is asked for its state.
        self.numbers: dict[str, Any] | None = None

    def add(self, load: Load) -> None:
        """Adds one object to the plan, unless the plan has it already."""
        live = load.live.optimizer if isinstance(load.live, NamedOptimizer) else load.live
        self._rows.setdefault((id(live), load.names), load)

    def is_pending(self, live: Any) -> bool:
        """Whether `live` has yet to load."""
        return any(row.live is live and not row.has_begun for row in self._rows.values())

    def run_early(self) -> None:
        """Loads the objects of `Stage.EARLY`.

        Raises:
            MismatchError: one refuses its state. The live state is as it was.
            InvalidError: one refuses its state, and some changes could not be undone.
        """
        rows = [row for row in self._rows.values() if row.stage is Stage.EARLY]
        for row in rows:
            self._copy_old(row)
        # Those that cannot be undone come last.
        for row in sorted(rows, key=lambda row: not row.is_copied):
            self._load(row)

    def before_overwriting(self, tensors: Callable[[], list[Any]]) -> None:
        """Takes the backup if an object may still refuse. `tensors` lists the live tensors that
        the restore is about to overwrite.
        """
        self._is_overwritten = True
        if not any(row.reload for loads in self.group for row in loads.late()):
            return
        lives = tensors()
        if self._reserve(_bytes_of(lives)):
            self.backup.take(lives)
            self._has_backup = True
            for row in self.late():
                self._copy_old(row)

    def run_late(self) -> None:
        """Loads all other objects. Call it after tensors and plain values are restored. Raises as
        `run_early` does.
        """
        for row in self.late():
            self._load(row)
        if self is self.group[-1]:
            # A plan has reference cycles, so the copies would stay until the next collection.
            for loads in self.group:
                loads.clear()

    def clear(self) -> None:
        """Frees the copies of old states."""
        self.backup.clear()
        self._rows, self._loaded = {}, []

    def late(self) -> list[Load]:
        """The objects that load after the tensors, in order."""
        rows = (row for row in self._rows.values() if row.stage is not Stage.EARLY)
        return sorted(rows, key=lambda row: row.stage)

    def _reserve(self, size: int) -> bool:
        fits = size <= self._bytes_left
        if fits:
            self._bytes_left -= size
        return fits

    def _copy_old(self, row: Load) -> None:
        if self._reserve(_bytes_of(row.old)):
            row.old, row.is_copied = copied(row.old), True

    def _load(self, row: Load) -> None:
        row.has_begun = True
        row.addresses = Addresses(row.live, self.surroundings)
        if row.reload is None:
            row.load()
            row.addresses.put_back(self.backup.add_undo if self._has_backup else None)
            return
        self._loaded.append(row)
        try:
            row.load()
            row.addresses.put_back()
        except Exception as error:
            failed = [what for loads in reversed(self.group) for what in loads.undo()]
            raise _refused(row, error, list(dict.fromkeys(failed))) from error

    def undo(self) -> list[str]:
        """Undoes the restore as far as possible. Returns what is still changed."""
        failed = []
        if self._has_backup:
            self.backup.put_back()
        elif self._is_overwritten:
            failed.append("the state's tensors and plain values")
        # In the order of loading, because an object may read those that loaded before it.
        loaded, self._loaded = self._loaded, []
        failed += [row.where for row in loaded if not _put_back(row)]
        self.restore_numbers()
        return failed

    def restore_numbers(self) -> None:
        """Puts back the random numbers from before the restore, if they were noted."""
        if self.numbers is not None:
            Rng().load_state_dict(self.numbers)


def _put_back(row: Load) -> bool:
    """Gives an object its old state again. Returns whether that worked."""
    if not row.is_copied or row.reload is None:
        return False
    try:
        row.old = copied(row.old, back=True)
        row.reload(row.old)
        if row.addresses is not None:
            row.addresses.after_undo()
    except Exception as error:
        if _is_unchanged(row):
            return True
        logger.error("%s: its old state could not be put back: %s", row.where, error)
        return False
    if row.stage in (Stage.MODULE, Stage.OPTIMIZER) or _data_position.is_loader(row.live):
        return True
    # An object that advances by the state it loads accepts its old one, but does not go back.
    return bool(counters(state_of(row.live)) == counters(row.old))


def _refused(row: Load, error: Exception, failed: list[str]) -> TierkeepError:
    kind = type(row.live).__name__
    method = "load_state_dict" if _tree.is_object(row.live) else "set_state"
    what = f"{row.where}: {kind}.{method} refuses the saved state ({_in_words(error)})"
    advice = _advice.offer_exclusion(". To leave the object out, use {}", row.where)
    if failed:
        cls = _mixed(InvalidError, type(error))
        raised = cls(
            f"{what}. tierkeep could not undo the changes to {', '.join(failed)}: create the state "
            f"again before you train with it{advice}"
        )
    else:
        cls = _mixed(MismatchError, type(error))
        raised = cls(f"{what}. The state is unchanged{advice}", [what])
    for note in getattr(error, "__notes__", ()):
        add_note(raised, note)
    return raised


def _in_words(error: Exception) -> str:
    text = str(error)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def _mixed(ours: type[InvalidError], theirs: type[Exception]) -> type[TierkeepError]:
    """A class that is both our error and theirs. A script that catches the exception of its own
    object then still catches it.
    """
    if issubclass(ours, theirs):
        return ours

    def init(self: Any, message: str = "", differences: Any = ()) -> None:
        Exception.__init__(self, message)
        self.differences = list(differences)

    def reduce(self: Any) -> Any:
        arguments = (str(self), self.differences) if ours is MismatchError else (str(self),)
        return ours, arguments

    body = {"__init__": init, "__reduce__": reduce, "__str__": Exception.__str__}
    try:
        mixed = type(ours.__name__, (ours, theirs), {**body, "__module__": ours.__module__})
        return cast("type[TierkeepError]", mixed)
    except TypeError:  # Some classes cannot be combined, as UnicodeDecodeError.
        return ours


# -- old states ------------------------------------------------------------------------------


def _bytes_of(tree: Any) -> int:
    size = 0
    for _, leaf in _tree.leaves(tree):
        with contextlib.suppress(Exception):  # A lazy or sparse tensor has no `nbytes`.
            if is_tensor_or_array(leaf) or _jax_refs.is_ref(leaf):
                size += int(_jax_refs.current(leaf).nbytes)
    return size


def state_of(live: Any) -> Any:
    """The current state of an object, also of one with `get_state`."""
    return (live if _tree.is_object(live) else _encoded.accessors(live) or live).state_dict()


def _is_unchanged(row: Load) -> bool:
    """Whether an object that refuses even its old state still has it."""
    try:
        return is_same(state_of(row.live), row.old)
    except Exception:
        return False


def is_same(one: Any, other: Any) -> bool:
    """Whether two states have equal types and values."""
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(is_same, one, other))
    if hasattr(one, "detach"):
        return one is other or bool(sys.modules["torch"].equal(one, other))
    if hasattr(one, "dtype"):
        return bool(sys.modules["numpy"].array_equal(one, other, equal_nan=True))
    return bool(one == other or one is other)
