"""Plans which bytes of a checkpoint go into which live memory, and reads them.

`Containers` and `Objects` decide which saved value belongs to which live one.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator, Sequence
from typing import Any

from tierkeep._base import _advice
from tierkeep._restore import _upload
from tierkeep._restore._builder import Builder, Key, Make, Part, empty, key_of
from tierkeep._restore._differences import Differences
from tierkeep._restore._loads import Loads
from tierkeep._restore._refs import Refs
from tierkeep._state import _encoded, _jax, _jax_refs, _markers, _sharded, _subclasses, _types
from tierkeep._state._paths import Exclude, Keys, place
from tierkeep._state.torch import _tensors
from tierkeep._tierkeep import Found, are_disjoint, describe, match_plain
from tierkeep.errors import InvalidError, MismatchError


def facts_of(live: Any, keys: Keys) -> dict[str, Any]:
    """Like `describe`; an error names the path `keys`. For a sharded tensor, `dtype` and `shape`
    are those of the whole tensor, and `sharded` has the boxes of this rank.
    """
    if _jax.is_array(live):
        return {"dtype": _types.dtype_name(live), "shape": tuple(live.shape), "device": "cpu"}
    try:
        if (sharded := _sharded.look(live)) is None:
            return describe(_subclasses.unwrapped(live))
        for box in sharded.boxes:
            describe(box.local)  # Raises if it has no memory. torch's `copy_` would crash.
    except InvalidError as error:
        raise InvalidError(f"cannot restore {place(keys)}: {error}") from None
    dtype = _types.dtype_name(live)
    return {"dtype": dtype, "shape": sharded.shape, "device": "cpu", "sharded": sharded}


logger = logging.getLogger("tierkeep")


# Tensors that need a cast are read in batches of about this many bytes, because each needs a buffer
# beside the live tensor.
_CAST_BYTES = 1 << 28


class CopyPlan:
    """The memory that one restore fills."""

    def __init__(self, builder: Builder, differences: Differences, loads: Loads) -> None:
        self._builder, self._differences, self.loads = builder, differences, loads
        #: Maps a `Key` to the memory on the CPU that gets its bytes. The builder adds new memory.
        self.targets = builder.targets
        builder.before_allocation = self._take_first_if_asked
        #: The paths of the live tensors that `fits` has accepted, and those of another shape.
        self.fitting: list[Keys] = []
        self.misfits: list[Keys] = []
        #: Whether `_sharded_subclasses` has planned a tensor, which need not be in `targets`.
        self.has_subclasses = False
        #: A tensor of another shape keeps its values, and is no error.
        self.keeps_misfits = False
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
        #: The JAX arrays on accelerators.
        self.arrays: list[_upload.Array] = []
        #: The mutable arrays of JAX.
        self.refs = Refs()
        #: The live state, with the parts that are not restored. Without it, no array is deleted.
        self.state: Any = None
        #: Maps a `Key` to (address range, whether contiguous) of the live tensor that its bytes
        #: are read straight into.
        self._spans: dict[Key, tuple[tuple[int, int], bool]] = {}

    def check(self) -> None:
        """Called after the planning. Records the remaining differences."""
        self.grow.check()
        self._separate()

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
        live = _subclasses.unwrapped(live)
        if self.grow.covers(keys):
            live = self._first_rows(saved, live, keys)
        facts = self.fits(saved, live, keys) if known is None else known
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

    def into_plain(
        self, rows: list[tuple[Any, Any]], live: dict[Any, Any]
    ) -> list[tuple[Any, Any]]:
        """A shortcut of `into` for most entries of a dict: unsharded tensors of this rank, whose
        live value is a contiguous tensor of torch on the CPU that fits. Returns the other rows.
        """
        if self._is_first or self.grow or not self._builder.has_shortcut:
            return rows
        return match_plain(rows, live, self._builder.table, self.targets, self._spans)

    def replaces_empty(self, saved: _markers.Tensor, live: Any, keys: Keys) -> bool:
        """Whether `live` has no elements and `saved` has some, of the same dtype. An example is a
        history that the script creates as `torch.empty(0)` and fills during training.
        """
        dtype, shape = self._builder.entry(saved, keys)
        if 0 in shape or _tensors.is_lazy(live) or 0 not in live.shape or _jax.is_array(live):
            return False
        facts = facts_of(live, keys)
        return facts["dtype"] == dtype and "sharded" not in facts

    def _first_rows(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Any:
        """The first rows of `live`, as many as `saved` has, if `live` has more; else
        `live` itself.
        """
        shape, now = self._builder.entry(saved, keys)[1], tuple(live.shape)
        is_larger = len(shape) == len(now) > 0 and shape[1:] == now[1:] and shape[0] < now[0]
        if not is_larger or _sharded.look(live) is not None:
            return live
        self.grown[place(keys)] = (shape[0], now[0])
        return live.detach()[: shape[0]] if hasattr(live, "detach") else live[: shape[0]]

    def into_array(
        self,
        saved: _markers.Tensor,
        live: Any,
        keys: Keys,
        may_free: bool = False,
        narrow: str | None = None,
    ) -> Make:
        """Like `into`, for a JAX array or a `ShapeDtypeStruct`. Returns a function that makes a new
        array, because JAX arrays are immutable. A ref is filled in place, and that function returns
        it. `may_free`: the restore no longer needs `live`. `narrow`: the dtype of the `Widened`
        whose values `saved` has.
        """
        if narrow and narrow != (now := _types.dtype_name(live)):
            self._differences.add(keys, f"saved as {narrow}, in the state {now}")
            return lambda: live
        facts = self.fits(saved, _jax.as_stored(live) if narrow else live, keys)
        if facts is not None and "cast_from" in facts:
            dtypes = f"saved as {facts['cast_from']}, in the state {facts['dtype']}"
            self._differences.add(
                keys, f"{dtypes}: tierkeep casts tensors of torch, not arrays of JAX"
            )
        elif facts is not None:
            boxes, new = _jax.targets(live, saved.is_weak)
            make = result = functools.cache(new)
            if _jax_refs.is_ref(live):
                # Each new array is dropped as soon as the ref has its values.
                self.refs.add(live)
                result = functools.cache(lambda: self.refs.write(live, new(), keys))
                make = functools.cache(lambda: _jax_refs.current(result()))
            shape, shards = tuple(live.shape), {}
            for offset, memory in boxes.items():
                is_unsharded = tuple(memory.shape) == shape
                key = key_of(saved, shape)
                if not is_unsharded:
                    key = Part(saved.name, shape, offset, tuple(memory.shape), saved.rank)
                shards[key] = memory
            # An upload is checked against the bytes that were read, which narrowing changes.
            if _jax.has_accelerator() and not self._is_first and not narrow:
                self.arrays.append(_upload.Array(shards, make, live, may_free))
            else:
                for key, memory in shards.items():
                    self._read_into(key, memory, describe(memory), keys)
            return result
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
            self._differences.add(keys, f"cannot be written to in place, because it {why}")
            return
        self._take_first_if_asked(key)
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
    def reading_first(self, is_first: bool = True) -> Iterator[None]:
        """Tensors that are planned inside this context are read first, into new memory, because an
        object loads them by itself.
        """
        before, self._is_first = self._is_first, is_first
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
                self._builder.made.pop((key, lib, False), None)
                self._builder.made.pop((key, lib, True), None)

    def _take_first_if_asked(self, key: Key) -> None:
        if self._is_first:
            self._take_first(key)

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

    def sharded_like(self, saved: _markers.Tensor, live: Any, keys: Keys) -> Make:
        """New memory for this rank's boxes of a tensor, sharded like `live`."""
        dtype = _types.TORCH_DTYPES[self._builder.entry(saved, keys)[0]]
        made = _sharded.empty_like(live, getattr(_types.library("torch"), dtype))
        self.into(saved, made, keys)
        return lambda: made

    def fits(self, saved: _markers.Tensor, live: Any, keys: Keys) -> dict[str, Any] | None:
        """Describes `live`, if it has the dtype and shape of `saved`. If `saved` may be cast to
        its dtype, the description has the saved dtype as `cast_from`. Otherwise records a
        difference and returns None.
        """
        dtype, shape = self._builder.entry(saved, keys)
        facts = facts_of(live, keys)
        now, hint = facts["dtype"], None
        if facts["shape"] != shape:
            self.misfits.append(keys)
            if self.keeps_misfits:
                return None
            if facts["shape"][1:] == shape[1:] and not _jax.is_array(live):
                hint = (
                    "A tensor whose size changes in training can start with 0 rows: it is resized"
                )
        elif now == dtype:
            self.fitting.append(keys)
            return facts
        elif {dtype, now} <= _types.FLOATS and self.may_cast:
            self.fitting.append(keys)
            self.cast[place(keys)] = (dtype, now)
            return {**facts, "cast_from": dtype}
        elif {dtype, now} <= _types.FLOATS and not _jax.is_array(live):
            hint = _advice.offer("{} converts floats to the state's dtypes", "cast=True")
        what = f"saved as {dtype} {list(shape)}, in the state {now} {list(facts['shape'])}"
        self._differences.add(keys, what, hint)
        return None

    def _separate(self) -> None:
        """Finds live tensors that overlap in memory. All but one of them are read through a buffer,
        because two threads must not write to the same memory. With `strict`, two names of exactly
        the same memory are a difference, because the checkpoint has two tensors.
        """
        owners = {span: key for key, span in self._spans.items()} if self.copies else {}
        for live, key in self.copies:
            facts = describe(live)
            if facts["contiguous"] and 0 not in facts["shape"]:
                self._refuse_shared(key, owners.setdefault((facts["span"], True), key))
        end = -1
        before: tuple[tuple[int, int], bool, Key] | None = None
        if are_disjoint(list(self._spans.values())):
            return
        spans = [(span, contiguous, key) for key, (span, contiguous) in self._spans.items()]
        for row in sorted(spans, key=lambda row: row[0][0]):
            (low, high), contiguous, name = row
            if before is not None and low < end and high > low:
                same = before[0] == (low, high) and contiguous and before[1]
                if same:
                    self._refuse_shared(name, before[2])
                # Read into a buffer. `fill` copies from the buffers one after the other.
                live = self.targets.pop(name)
                self.copies.append((live, name))
                self.targets[name] = _tensors.like(live)
            if high > end:
                end, before = high, row

    def _refuse_shared(self, one: Key, other: Key) -> None:
        if one != other and self._differences.strict:
            self._differences.add(
                f"{_name(one)} and {_name(other)}",
                "saved as two tensors, but they share one memory in the state",
                "Create the state with a separate tensor for each path (clone)",
            )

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
                self._first_report = self._builder.found.read(self._turns(first=True), threads)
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
            if _encoded.bytes_of(one) != _encoded.bytes_of(saved):
                what = (
                    f"{place(keys)}: in the state its elements share memory (expand), and the "
                    "saved ones have different values; give it memory of its own with .clone()"
                )
                raise MismatchError(
                    f"{self._differences.name} does not fit the state: {what}", [what]
                )

    def fill(self, threads: int | None) -> tuple[str, list[str]]:
        """Reads the bytes. Returns the tier that most bytes came from, and a
        sentence for each damaged copy.
        """
        self.load_objects(threads)
        assert self._first_report is not None
        first_tier, damaged = self._first_report
        try:
            self.loads.before_overwriting(self._overwritten)
            tier, more = self._builder.found.read(self._turns(first=False), threads)
            _tensors.mark_changed([self.targets[key] for key in self._spans])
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
        self._log_casts()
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
            *self.refs.planned.values(),
        ]

    def _turns(self, *, first: bool) -> Iterator[Sequence[tuple[Key, Any]]]:
        on_host = [row for row in self.targets.items() if (row[0] in self.first) is first]
        if wanted := [row for row in self.on_device.items() if (row[0] in self.first) is first]:
            # In the order of the payload, because neighbours share chunks.
            order = {name: index for index, name in enumerate(self._builder.table)}
            wanted.sort(key=lambda row: order.get(_name(row[0]), 0))
            rows = [(key, lives[0].dtype, lives) for key, lives in wanted]
            yield from _upload.to_torch(rows, on_host, is_core=type(self._builder.found) is Found)
        else:
            yield on_host
        if not first:
            yield from _upload.to_jax(self.arrays, self.state)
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

    def _log_casts(self) -> None:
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
