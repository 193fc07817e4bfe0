"""Plans which bytes of a checkpoint go into which live memory, and reads them.

`Filling` owns the memory to fill and the list of differences. `_restore` and `_objects` decide
which saved value belongs to which live one.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Literal

from tierkeep import _cuda, _jax
from tierkeep._restore import _merge
from tierkeep._restore._builder import Builder, Key, Make, Part, Source, empty, key_of
from tierkeep._restore._loads import Loads
from tierkeep._state import _markers, _sharded, _types
from tierkeep._state._paths import Exclude, Include, Keys, place
from tierkeep._tierkeep import describe
from tierkeep._torch import _tensors
from tierkeep.errors import InvalidError, MismatchError


def facts_of(live: Any, keys: Keys) -> dict[str, Any]:
    """Like `describe`; an error names the path `keys`. For a sharded tensor, `dtype` and `shape`
    are those of the whole tensor, and `sharded` has the boxes of this rank.
    """
    if _jax.is_array(live):
        return {"dtype": _jax.dtype_name(live), "shape": tuple(live.shape), "device": "cpu"}
    try:
        if (sharded := _sharded.look(live)) is None:
            return describe(live)
        for box in sharded.boxes:
            describe(box.local)  # Raises if it has no memory. torch's `copy_` would crash.
    except InvalidError as error:
        raise InvalidError(f"cannot restore {place(keys)}: {error}") from None
    dtype = _tensors.dtype_name(live)
    return {"dtype": dtype, "shape": sharded.shape, "device": "cpu", "sharded": sharded}


logger = logging.getLogger("tierkeep")

# The ends of messages about differences that `strict=False` allows.
_ONE_SIDED = ("not in the checkpoint", "not in the state")
_FLOATS = {"F64", "F32", "F16", "BF16"}
# `_settle` compares tensors of other ranks in batches of about this many bytes.
_COMPARED_BYTES = 1 << 26
# Tensors that need a cast are read in batches of about this many bytes, because each needs a buffer
# beside the live tensor.
_CAST_BYTES = 1 << 28

#: The argument `strict` of `restore`. True: a name that only one side has is an error. `"state"`: a
#: name that only the state has is an error. False: neither is.
Strict = bool | Literal["state"]


class Filling(Builder):
    """The plan of one restore: which memory to fill, and what does not fit."""

    def __init__(
        self,
        found: Source,
        *,
        allow_pickle: Collection[str],
        strict: Strict,
        include: Include,
        exclude: Exclude | None = None,
        others: Mapping[int, _merge.Table] | None = None,
    ) -> None:
        super().__init__(found, allow_pickle, others)
        #: A tensor or an object that only the state has is an error.
        self.strict = bool(strict)
        #: One that only the checkpoint has is an error too. This does not apply with the shards of
        #: other ranks (`others`): another rank may have now what this rank saved.
        self.strict_both = strict is True and others is None
        self.include = include
        self.exclude = Exclude() if exclude is None else exclude
        #: What messages call the checkpoint.
        self.name = "the checkpoint"
        self.differences: list[str] = []
        #: With `strict=False`: the paths that only the state has, and those that
        #: only the checkpoint has.
        self.only_here: list[str] = []
        self.only_there: list[str] = []
        #: Some tensors differ only in their dtype, and both are floats.
        self._may_be_cast = False
        #: At least one of the differences is an error.
        self.differs = False
        #: The state has values that the saved tree lacks: `_restore.planned` then looks in the
        #: shards of other ranks.
        self.lacks = False
        #: Called after everything else is restored. These load the random number generators,
        #: because other objects may draw random numbers while they load.
        self.last: list[Callable[[], Any]] = []
        #: Objects that load with code of their own.
        self.loads = Loads()
        #: Each `Key` to read first, into new memory: for these objects, and for `expanded`.
        self.first: set[Key] = set()
        self._is_first = False
        self._first_report: tuple[str, list[str]] | None = None
        #: Cast floats whose dtype differs.
        self.may_cast = False
        #: Patterns of tensors that may have more rows than were saved.
        self.grow = Exclude(name="grow")
        #: Maps the path of each tensor that has more rows now to (saved rows, live rows).
        self.grown: dict[str, tuple[int, int]] = {}
        #: Tensors that need a cast: maps a `Key` to (saved dtype, live tensors).
        self.casts: dict[Key, tuple[str, list[Any]]] = {}
        #: Maps the path of each tensor that needs a cast to (saved dtype, live dtype).
        self.cast: dict[str, tuple[str, str]] = {}
        #: (live tensor, `Key`): filled after the read, by a copy from `targets`.
        self.copies: list[tuple[Any, Key]] = []
        #: (live tensor, path, `Key`) of each live tensor whose elements share memory (`expand`).
        self.expanded: list[tuple[Any, Keys, Key]] = []
        #: (live tensor of torch without elements, function that makes the saved
        #: tensor to replace it).
        self.from_empty: list[tuple[Any, Make]] = []
        #: Maps a `Key` to the live tensors on devices that get its bytes.
        self.on_device: dict[Key, list[Any]] = {}
        #: Maps the path of a value that this rank did not save to the tensors
        #: of several other ranks.
        self.doubtful: dict[Keys, list[_markers.Tensor]] = {}
        #: Maps a `Key` to (address range, whether contiguous) of the live tensor that its bytes
        #: are read straight into.
        self._spans: dict[Key, tuple[tuple[int, int], bool]] = {}
        self._plain_types = _types.plain_tensor_types()

    def check(self) -> None:
        """Raises an error with every difference, if one of them is an error."""
        try:
            self._check()
        except Exception:
            self.loads.restore_numbers()
            raise

    def _check(self) -> None:
        self.include.check()
        self.exclude.check()
        self.grow.check()
        self._separate()
        self._settle()
        if self.differs:
            all_of_it = self.differences
            lines = "".join(f"\n  {line}" for line in all_of_it)
            count = len(all_of_it)
            way_out = ""
            if any(line.endswith(_ONE_SIDED) for line in all_of_it):
                way_out = "\nrestore(state, strict=False) restores what both have"
                if len({line.endswith(_ONE_SIDED[0]) for line in all_of_it}) == 2:
                    way_out += (
                        "\nrestore(state, rename={old: new}) restores a tensor that has a new name"
                    )
            if self._may_be_cast:
                way_out += "\nrestore(state, cast=True) converts floats to the state's dtypes"
            raise MismatchError(
                f"{self.name} does not fit the state: {count} difference"
                f"{'' if count == 1 else 's'}{lines}{way_out}",
                all_of_it,
            )

    def _differ(self, keys: Keys, what: str) -> None:
        self._add_difference(f"{place(keys)}: {what}")

    def _only_here(self, keys: Keys) -> None:
        if self.strict:
            self._differ(keys, "not in the checkpoint")
        else:
            self.only_here.append(place(keys))

    def _extra(self, keys: Keys) -> None:
        if not self.strict:
            self.only_there.append(place(keys))
        else:
            self.differences.append(f"{place(keys)}: in the checkpoint, not in the state")
            self.differs = self.differs or self.strict_both

    def _add_difference(self, what: str) -> None:
        self.differences.append(what)
        self.differs = True

    def foreign(self, saved: _markers.Foreign, keys: Keys) -> Any:
        if isinstance(saved.tree, _markers.Tensor) and not saved.tree.name.endswith("#"):
            ranks = {saved.tree.rank}
            all_of_it = [saved.tree]
            for other in saved.others:
                if isinstance(other, _markers.Tensor) and other.rank not in ranks:
                    ranks.add(other.rank)
                    all_of_it.append(other)
            if len(all_of_it) > 1:
                self.doubtful[keys] = all_of_it
        return saved.tree

    # -- planning ----------------------------------------------------------------------------

    def into(
        self,
        saved: _markers.Tensor,
        live: Any,
        keys: Keys,
        known: dict[str, Any] | None = None,
    ) -> None:
        """Plans to read `saved` into `live`, if dtype and shape fit. `known`: the facts of `live`,
        if they fit.
        """
        if self.grow and any(self.grow(keys[:depth]) for depth in range(1, len(keys) + 1)):
            live = self._first_rows(saved, live, keys)
        facts = self._fits(saved, live, keys) if known is None else known
        if facts is None:
            return
        sharded: _sharded.Sharded | None = facts.get("sharded")
        rows: list[tuple[Key, Any]] = [(key_of(saved, facts["shape"]), live)]
        if sharded is not None:
            name, shape, rank = saved.name, sharded.shape, saved.rank
            rows = [
                (Part(name, shape, box.offset, tuple(box.local.shape), rank), box.local)
                for box in sharded.boxes
            ]
        for key, local in rows:
            if "cast_from" in facts:
                self.casts.setdefault(key, (facts["cast_from"], []))[1].append(local)
            else:
                self._read_into(key, local, describe(local) if sharded else facts, keys)

    def into_plain(self, saved: Any, live: Any, keys: Keys) -> bool:
        """A shortcut of `into` for most tensors: whole, of this rank, and with a contiguous tensor
        of torch on the CPU that fits. For any other value, it plans nothing and returns False.
        """
        if type(saved) is not _markers.Tensor or type(live) not in self._plain_types:
            return False
        name = saved.name
        if saved.rank is not None or name.endswith("#") or name in self.targets or self._is_first:
            return False
        if self.grow:
            return False
        facts = facts_of(live, keys)
        is_plain = facts["contiguous"] and facts["writable"] and facts["device"] == "cpu"
        if not is_plain or (facts["dtype"], facts["shape"]) != self.table.get(name):
            return False
        self.targets[name], self._spans[name] = live, (facts["span"], True)
        return True

    def replaces_empty(self, saved: _markers.Tensor, live: Any, keys: Keys) -> bool:
        """Whether `live` has no elements and `saved` has some, of the same dtype. An example is a
        history that the script creates as `torch.empty(0)` and fills during training.
        """
        dtype, shape = self.entry(saved, keys)
        if 0 in shape or _tensors.is_lazy(live) or 0 not in live.shape or _jax.is_array(live):
            return False
        facts = facts_of(live, keys)
        return facts["dtype"] == dtype and "sharded" not in facts

    def _first_rows(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Any:
        """The first rows of `live`, as many as `saved` has, if `live` has more; else
        `live` itself.
        """
        shape, now = self.entry(saved, keys)[1], tuple(live.shape)
        is_larger = len(shape) == len(now) > 0 and shape[1:] == now[1:] and shape[0] < now[0]
        if not is_larger or _sharded.look(live) is not None:
            return live
        self.grown[place(keys)] = (shape[0], now[0])
        return live.detach()[: shape[0]] if hasattr(live, "detach") else live[: shape[0]]

    def into_array(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Make:
        """Like `into`, for a JAX array or a `ShapeDtypeStruct`. Returns a function that makes a new
        array, because JAX arrays are immutable.
        """
        if _jax.is_key(live):
            self._differ(keys, "typed random keys: put `jax.random.key_data(key)` into the state")
        elif (facts := self._fits(saved, live, keys)) is not None and "cast_from" in facts:
            dtypes = f"saved as {facts['cast_from']}, in the state {facts['dtype']}"
            self._differ(keys, f"{dtypes}: tierkeep casts tensors of torch, not arrays of JAX")
        elif facts is not None:
            boxes, make = _jax.targets(live)
            shape = tuple(live.shape)
            for offset, memory in boxes.items():
                whole = tuple(memory.shape) == shape
                key = key_of(saved, shape)
                if not whole:
                    key = Part(saved.name, shape, offset, tuple(memory.shape), saved.rank)
                self._read_into(key, memory, describe(memory), keys)
            return make
        return lambda: live

    def _read_into(self, key: Key, live: Any, facts: dict[str, Any], keys: Keys) -> None:
        """Plans to read `key` into `live`, a plain tensor or array."""
        if _tensors.is_expanded(live):
            # Read this first, into new memory: `_check_expanded` compares the saved elements before
            # any live memory changes.
            self._take_first(key)
            self.targets.setdefault(key, _tensors.like(live))
            self.expanded.append((live, keys, key))
            return
        if not facts["writable"]:
            why = "is read-only or expanded: put a copy into the state (clone() or copy())"
            self._differ(keys, f"cannot be written to in place, because it {why}")
            return
        if self._is_first:
            self._take_first(key)
        if facts["device"] != "cpu":
            self._to_device(key, live, facts)
            return
        if key in self.targets:
            if self.targets[key] is not live:
                self._copy_later(key, live, facts)
            return
        self.targets[key] = live
        self._spans[key] = (facts["span"], facts["contiguous"])

    # -- tensors for objects that load by themselves -----------------------------------------

    @contextlib.contextmanager
    def reading_first(self) -> Iterator[None]:
        """Tensors that are planned inside this context are read first, into new memory, because an
        object loads them by itself.
        """
        before, self._is_first = self._is_first, True
        try:
            yield
        finally:
            self._is_first = before

    def _take_first(self, key: Key) -> None:
        """Plans to read `key` first, into new memory. If a live tensor was to be read into
        directly, it gets a copy later.
        """
        if key in self.first:
            return
        self.first.add(key)
        if key in self.targets:
            self.copies.append((self.targets.pop(key), key))
            self._spans.pop(key, None)
            for lib in ("torch", "numpy", "jax"):
                self.made.pop((key, lib, False), None)
                self.made.pop((key, lib, True), None)

    def fresh(self, saved: _markers.Tensor, keys: Keys) -> Any:
        """New memory for a tensor. All names of a tied tensor share it."""
        if self._is_first:
            self._take_first(key_of(saved, self.entry(saved, keys)[1]))
        return super().fresh(saved, keys)

    def _copy_later(self, key: Key, live: Any, facts: dict[str, Any]) -> None:
        """Plans a copy into `live`, because the bytes of `key` are already read into
        other memory.
        """
        there = describe(self.targets[key])
        if there["span"] == facts["span"] and there["device"] == facts["device"]:
            return  # Both are the same memory: tied in the state, as they were when saved.
        self.copies.append((live, key))

    def _to_device(self, key: Key, live: Any, facts: dict[str, Any]) -> None:
        lives = self.on_device.setdefault(key, [])
        there = ((d["span"], d["device"]) for d in map(describe, lives))
        if (facts["span"], facts["device"]) not in there:
            lives.append(live)

    def _cut_like(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Make:
        """New memory for this rank's boxes of a tensor, sharded like `live`."""
        dtype = _types.TORCH_DTYPES[self.entry(saved, keys)[0]]
        made = _sharded.empty_like(live, getattr(_types.library("torch"), dtype))
        self.into(saved, made, keys)
        return lambda: made

    def _fits(self, saved: _markers.Tensor, live: Any, keys: Keys) -> dict[str, Any] | None:
        """Describes `live`, if it has the dtype and shape of `saved`. If `saved` may be cast to
        its dtype, the description has the saved dtype as `cast_from`. Otherwise records a
        difference and returns None.
        """
        dtype, shape = self.entry(saved, keys)
        facts = facts_of(live, keys)
        if (facts["dtype"], facts["shape"]) == (dtype, shape):
            return facts
        if self.may_cast and facts["shape"] == shape and {dtype, facts["dtype"]} <= _FLOATS:
            self.cast[place(keys)] = (dtype, facts["dtype"])
            return {**facts, "cast_from": dtype}
        are_floats = facts["shape"] == shape and {dtype, facts["dtype"]} <= _FLOATS
        self._may_be_cast |= are_floats and not _jax.is_array(live)
        self._differ(
            keys,
            f"saved as {dtype} {list(shape)}, in the state {facts['dtype']} {list(facts['shape'])}",
        )
        return None

    def _separate(self) -> None:
        """Finds live tensors that overlap in memory. All but one of them are read through a buffer,
        because two threads must not write to the same memory. With `strict`, two names of exactly
        the same memory are a difference, because the checkpoint has two tensors.
        """
        end = -1
        before: tuple[tuple[int, int], bool, Key] | None = None
        spans = [(span, contiguous, key) for key, (span, contiguous) in self._spans.items()]
        for row in sorted(spans, key=lambda row: row[0]):
            (low, high), contiguous, name = row
            if before is not None and low < end and high > low:
                same = before[0] == (low, high) and contiguous and before[1]
                if same and self.strict:
                    both = f"{_name(name)} and {_name(before[2])}"
                    self._add_difference(
                        f"{both}: saved as two tensors, but they share one memory in the state"
                    )
                # Read into a buffer. `fill` copies from the buffers one after the other.
                live = self.targets.pop(name)
                self.copies.append((live, name))
                self.targets[name] = _tensors.like(live)
            if high > end:
                end, before = high, row

    def _settle(self) -> None:
        """Compares the tensors that several other ranks saved and this rank did not. They must be
        equal on all of these ranks: otherwise nothing tells which one this rank needs.
        """
        memory: dict[Key, Any] = {}
        rows: list[tuple[Keys, list[tuple[int | None, Key]]]] = []
        size = 0
        for keys, tensors in self.doubtful.items():
            if any(self.exclude(keys[:depth]) for depth in range(1, len(keys) + 1)):
                continue
            form = self.entry(tensors[0], keys)
            other = next((t for t in tensors if self.entry(t, keys) != form), None)
            if other is not None:
                self._differ_in(keys, tensors[0].rank, other.rank)
                continue
            rows.append((keys, [(t.rank, key_of(t, form[1])) for t in tensors]))
            for tensor, (_, key) in zip(tensors, rows[-1][1], strict=True):
                memory[key] = empty(tensor.lib, *form, keys)
                size += memory[key].nbytes
            if size > _COMPARED_BYTES:
                self._compare(memory, rows)
                size = 0
        self._compare(memory, rows)

    def _compare(
        self, memory: dict[Key, Any], rows: list[tuple[Keys, list[tuple[int | None, Key]]]]
    ) -> None:
        """Reads these tensors, compares them, and frees their memory."""
        if memory:
            self.found.read([list(memory.items())])
        for keys, ((first, key), *others) in rows:
            ours = _tensors.to_bytes(memory[key])
            for rank, other in others:
                if _tensors.to_bytes(memory[other]) != ours:
                    self._differ_in(keys, first, rank)
                    break
        memory.clear()
        rows.clear()

    def _differ_in(self, keys: Keys, one: int | None, other: int | None) -> None:
        both = f"rank {one} and rank {other}"
        what = "saved different values, and this rank saved none: leave it out of the state"
        self._differ(keys, f"{both} {what}")

    # -- reading -----------------------------------------------------------------------------

    def load_objects(self, threads: int | None) -> None:
        """Reads the tensors for objects that load by themselves, then loads the early ones.
        `fill` calls this first; a second call does nothing.

        Raises:
            MismatchError: an object refused its state. All objects have their old state again.
            InvalidError: an object refused its state, and some objects could not
                get their old state back.
        """
        if self._first_report is not None:
            return
        try:
            self._first_report = ("", [])
            if self.first:
                self._first_report = self.found.read(self._turns(first=True), threads)
            self._check_expanded()
            self.loads.run_early()
        except BaseException:
            self.loads.undo()
            raise

    def _check_expanded(self) -> None:
        """Raises if elements of a live tensor share memory, and the checkpoint has
        different values for them.
        """
        for live, keys, key in self.expanded:
            saved = self.targets[key]
            one = _tensors.one_of_each(saved, live).expand(saved.shape).contiguous()
            if _tensors.to_bytes(one) != _tensors.to_bytes(saved):
                what = (
                    f"{place(keys)}: in the state its elements share memory (expand), and the "
                    "saved ones have different values; give it memory of its own with .clone()"
                )
                raise MismatchError(f"{self.name} does not fit the state: {what}", [what])

    def fill(self, threads: int | None) -> tuple[str, list[str]]:
        """Reads the bytes. Returns the tier that most bytes came from, and a
        sentence for each damaged copy.
        """
        self.load_objects(threads)
        assert self._first_report is not None
        first_tier, damaged = self._first_report
        try:
            self.loads.before_overwriting(self._overwritten)
            tier, more = self.found.read(self._turns(first=False), threads)
            for live, name in self.copies:
                _tensors.copy(live, self.targets[name])
            for live, _, name in self.expanded:
                one = _tensors.one_of_each(self.targets[name], live)
                _tensors.copy(_tensors.one_of_each(live, live), one)
            for live, make in self.from_empty:
                self.loads.backup.add_undo(functools.partial(setattr, live, "data", live.data))
                live.data = make().to(live.device)
        except BaseException:
            self.loads.undo()
            raise
        self._tell_casts()
        if self.first and len(self.first) == len(self.targets) + len(self.on_device):
            tier = first_tier
        return tier, list(dict.fromkeys([*damaged, *more]))

    def _overwritten(self) -> list[Any]:
        """The live tensors that `fill` writes to."""
        return [
            *(self.targets[key] for key in self._spans if key not in self.first),
            *(
                live
                for key, lives in self.on_device.items()
                if key not in self.first
                for live in lives
            ),
            *(live for _, lives in self.casts.values() for live in lives),
            *(live for live, _ in self.copies),
            *(_tensors.one_of_each(live, live) for live, _, _ in self.expanded),
        ]

    def _turns(self, *, first: bool) -> Iterator[Sequence[tuple[Key, Any]]]:
        yield [row for row in self.targets.items() if (row[0] in self.first) is first]
        wanted = [row for row in self.on_device.items() if (row[0] in self.first) is first]
        if wanted:
            # In the order of the payload, because neighbours share chunks.
            order = {name: index for index, name in enumerate(self.table)}
            wanted.sort(key=lambda row: order.get(_name(row[0]), 0))
            yield from _cuda.land(dict(wanted))
        if not first:
            yield from self._cast_turns()

    def _cast_turns(self) -> Iterator[Sequence[tuple[Key, Any]]]:
        """Reads tensors that need a cast into buffers, batch by batch, and copies each
        batch into the live tensors.
        """
        rows = list(self.casts.items())
        while rows:
            turn: list[tuple[Key, Any]] = []
            size = 0
            while rows and size < _CAST_BYTES:
                key, (dtype, lives) = rows.pop()
                lib = "torch" if hasattr(lives[0], "detach") else "numpy"
                turn.append((key, empty(lib, dtype, tuple(lives[0].shape), ())))
                size += turn[-1][1].nbytes
            yield turn
            for key, memory in turn:
                for live in self.casts[key][1]:
                    _tensors.copy(live, memory)

    def _tell_casts(self) -> None:
        for path, (before, rows) in self.grown.items():
            logger.warning(
                "%s has %d rows and was saved with %d: the new rows keep the script's values",
                path,
                rows,
                before,
            )
        if self.cast:
            path, (saved, now) = next(iter(self.cast.items()))
            logger.warning(
                "tierkeep cast %d tensors to the dtype of the state: %s from %s to %s%s",
                len(self.cast),
                path,
                saved,
                now,
                ", ..." if len(self.cast) > 1 else "",
            )


def _name(key: Key) -> str:
    return key if isinstance(key, str) else key.name.removesuffix("#")
