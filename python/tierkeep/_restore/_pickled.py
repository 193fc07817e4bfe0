"""Gives the script's own objects the values of their unpickled copies.

A pickled object is restored like a dataclass: the objects, containers and tensors in it keep their
identity if they can take the saved values, so all references to them stay valid.

# Invariants

- Only `_pickles.loads` reads bytes of the checkpoint. This module works on its results.
- A live value is filled at most once. If another part of the state has restored it, it stays in
  the object only if the pickle has an equal value. Otherwise training had replaced it there.
- Objects change after all loads that may refuse their state, so there is nothing to undo.
"""

from __future__ import annotations

import array
import collections
import contextlib
import copy
import copyreg
import functools
import io
import pickle
import types
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base._notes import add_note
from tierkeep._restore import _replaced
from tierkeep._restore._builder import collector_paused
from tierkeep._restore._context import Context
from tierkeep._state import _encoded, _tree, _types, _variables
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _rates, _tensors

_PROTOCOL = 4
_CODE = (type, types.ModuleType, types.FunctionType)
_SEQUENCES = (list, collections.deque, bytearray, array.array)
_CONTAINERS = (dict, set, *_SEQUENCES)
#: Unpickled copies whose `__del__` would release what the live object uses now, such as a file.
_kept_alive: list[Any] = []

#: The items of an object, its other state, and a function that gives both to the live object.
_Parts = tuple[Any, Any, Callable[[Any, Any], Any]]


class Pickled:
    """The part of a restore's plan that is about pickled values."""

    def __init__(self, context: Context) -> None:
        self._context = context
        #: The script's whole state.
        self.state: Any = None
        self._roots: list[tuple[Any, Any, Keys]] = []
        self._taken = _Taken()

    def planned(self, new: Any, live: Any, keys: Keys) -> Any:
        """Plans the unpickled value `new`. Returns `live` if that will take its contents."""
        if live in self._taken:
            return live if self._taken.matches(new, live) else new
        if _is_array(live) and _fits(new, live):
            self._context.last.append(lambda: _tensors.copy(live, new))
            return live
        if _parts(new, live) is None:
            is_value = live is _types.MISSING or _hash(live) is not None
            if not is_value and not _are_equal(new, live):
                why = "cannot take its saved value in place, so the state gets a new object"
                _replaced.warn_of_variables(self._context, live, keys, why)
            return new
        if not self._roots:
            self._context.last.insert(0, self._fill)  # `__setstate__` may draw random numbers.
        self._roots.append((new, live, keys))
        self._taken.add(live, new)
        return live

    @collector_paused()
    def _fill(self) -> None:
        for keys, leaf in _tree.leaves(self.state):
            is_excluded = self._context.exclude.covers(keys)
            for live in _members(leaf):
                # A start may edit the settings of an optimizer or a scheduler.
                is_tuned = _types.is_optimizer(live) or _rates.is_scheduler(live)
                self._taken.add(live, _types.MISSING if is_excluded or is_tuned else live)
        for new, live, keys in self._roots:
            try:
                _Transfer(self._taken).run(new, live)
            except Exception as error:
                add_note(error, f"(while restoring {place(keys)})")
                raise
        self._roots, self._taken, self.state = [], _Taken(), None


class _Taken:
    """The live values that a part of the state restores already."""

    def __init__(self) -> None:
        self._values: dict[int, tuple[Any, Any]] = {}
        #: The addresses of the memory of the tensors among them.
        self.storages: set[int] = set()

    def __contains__(self, live: Any) -> bool:
        return id(live) in self._values

    def add(self, live: Any, restored: Any) -> None:
        """`restored` has the contents that `live` gets. MISSING matches any contents."""
        self._values.setdefault(id(live), (live, restored))
        if _tensors.is_dense(live) and not _tensors.lacks_storage(live):
            self.storages.add(live.untyped_storage().data_ptr())

    def matches(self, new: Any, live: Any) -> bool:
        restored = self._values[id(live)][1]
        return restored is _types.MISSING or _are_equal(new, restored)


class _Transfer:
    """Moves the contents of one unpickled value into the live one."""

    def __init__(self, taken: _Taken) -> None:
        self._taken = taken
        #: Maps the id of an unpickled value to itself and the live value that stands for it.
        self._pairs: dict[int, tuple[Any, Any]] = {}
        self._used: set[int] = set()
        self._views: list[tuple[Any, Any]] = []

    def run(self, new: Any, live: Any) -> None:
        # A stack instead of recursion, because a linked structure may be deep.
        stack = [self._enter(new, live, _parts(new, live))]
        fills: list[_Parts] = []
        while stack:
            below, parts = stack[-1]
            if (pair := next(below, None)) is not None:
                stack += self._pair(*pair)
                continue
            stack.pop()
            if parts is not None:
                fills.append(parts)  # Inner objects first, as in an unpickling.
        for one, view in self._views:
            if id(one) not in self._pairs and _are_equal(one, view):
                self._pairs[id(one)] = one, view
        # Pickling each part once more redirects all its references to the live values.
        pickler = _Redirecting(file := io.BytesIO(), self._pairs)
        for items, state, _ in fills:
            pickler.dump((items, state))
        file.seek(0)
        unpickler = _Resolving(file)
        unpickler.shared = pickler.shared
        for _, _, fill in fills:
            fill(*unpickler.load())

    def _pair(self, new: Any, live: Any) -> list[tuple[Iterator[Any], _Parts | None]]:
        """Decides whether `live` stands for `new`. Returns what there is to visit below them."""
        if type(new) is not type(live) or type(new) in _tree.SCALARS or isinstance(new, _CODE):
            return []
        if id(new) in self._pairs or id(live) in self._used:
            return []
        if isinstance(new, tuple):
            return [(zip(new, live, strict=False), None)]
        if new is live or live in self._taken:
            if new is live or self._taken.matches(new, live):
                self._join(new, live)
        elif _is_array(live):
            self._pair_arrays(new, live)
        elif (parts := _parts(new, live)) is not None:
            return [self._enter(new, live, parts)]
        return []

    def _pair_arrays(self, new: Any, live: Any) -> None:
        if not _fits(new, live):
            return
        is_torch = hasattr(live, "detach")
        if not is_torch:
            is_view = not _replaced.owns_memory(live) and type(live).__name__ != "memmap"
        else:
            storage = live.untyped_storage()
            is_shared = storage.nbytes() > live.nbytes or storage.data_ptr() in self._taken.storages
            is_view = is_shared and not live.requires_grad
        if is_view:  # Such as one row of a table, which must not get the values of another row.
            self._views.append((new, live))
            return
        _tensors.copy(live, new)
        if is_torch:
            live.requires_grad_(new.requires_grad)
        self._join(new, live)

    def _enter(self, new: Any, live: Any, parts: _Parts | None) -> tuple[Iterator[Any], Any]:
        own = _parts(live, live)
        assert parts is not None
        assert own is not None
        self._join(new, live)
        if hasattr(type(new), "__del__"):
            _kept_alive.append(new)
        return iter([*_aligned(parts[0], own[0]), *_aligned(parts[1], own[1])]), parts

    def _join(self, new: Any, live: Any) -> None:
        self._pairs[id(new)] = new, live
        self._used.add(id(live))
        self._taken.add(live, new)


class _Redirecting(pickle.Pickler):
    """Writes an index into `shared` for each value that has a live one, or must not be copied."""

    def __init__(self, file: io.BytesIO, pairs: dict[int, tuple[Any, Any]]) -> None:
        super().__init__(file, _PROTOCOL)
        self._pairs = pairs
        self.shared: list[Any] = []
        #: The types of which each instance can be copied. A buffer may have millions of them.
        self._copied = {*_tree.SCALARS, dict, list, tuple, set, frozenset}

    def persistent_id(self, value: Any) -> int | None:
        cls = type(value)
        if id(value) in self._pairs:
            value = self._pairs[id(value)][1]
        elif cls in self._copied:
            return None
        elif not _is_opaque(value):
            if _has_default_pickle(cls):
                self._copied.add(cls)
            return None
        self.shared.append(value)
        return len(self.shared) - 1


class _Resolving(pickle.Unpickler):
    shared: list[Any]

    def persistent_load(self, index: int) -> Any:
        return self.shared[index]


def _members(leaf: Any) -> list[Any]:
    """`leaf`, and the script's objects that are restored with it."""
    inner = _variables.attributes(leaf) if _variables.is_ours(leaf) else {}
    found = [leaf, *(inner[name] for name in ("model", "optimizer") if name in inner)]
    for one in found[:]:
        if _variables.kind_of(one) == "module":
            found += [*one.modules(), *one.parameters(), *one.buffers()]
    return found


def _aligned(new: Any, live: Any) -> list[tuple[Any, Any]]:
    """The values that two collections have under the same key or index."""
    if isinstance(new, dict) and isinstance(live, dict):
        return [(value, live[key]) for key, value in new.items() if key in live]
    if type(new) is list and type(live) is list:
        return list(zip(new, live, strict=False))
    return [(new, live)]


def _parts(new: Any, live: Any) -> _Parts | None:
    """The contents of `new`, if `live` can take them."""
    cls: Any = type(new)
    if cls is not type(live) or _hash(new) != _hash(live) or _is_array(new):
        return None
    if isinstance(new, _CONTAINERS):
        fixed = ("maxlen", "typecode") if isinstance(new, collections.deque | array.array) else ()
        if any(getattr(new, name, None) != getattr(live, name, None) for name in fixed):
            return None
        items = dict(new.items()) if isinstance(new, dict) else list(new)
        return items, _attributes(new), functools.partial(_refill, live)
    # The pickle of another class may have more than its `get_state` returns.
    is_generator = cls.__module__.startswith(("numpy.random.", "torch._C"))
    if is_generator and (saved := _encoded.accessors(new)) and (own := _encoded.accessors(live)):
        return None, saved.state_dict(), lambda _, state: own.load_state_dict(state)
    reduced, other = _reduced(new), _reduced(live)
    if reduced is None or other is None:
        return None
    make, arguments, state = reduced[:3]
    is_same_call = _are_equal((make, arguments), other[:2])
    if is_same_call and state is not None and hasattr(cls, "__setstate__"):
        # The state may be the object's own `__dict__`, which `__setstate__` may clear.
        state = copy.copy(state) if type(state) is dict else state
        return None, state, lambda _, state: live.__setstate__(state)
    is_created = make is cls or getattr(make, "__module__", None) == copyreg.__name__
    has_only_attributes = cls.__new__ is vars(object)["__new__"]
    if is_created and (is_same_call or has_only_attributes):
        return None, _attributes(new), functools.partial(_refill, live)
    return None


def _refill(live: Any, items: Any, attributes: dict[str, Any]) -> None:
    cls = type(live)
    # A class may leave attributes out of its pickle, such as a lock. Those stay.
    for name in _attributes(live).keys() - attributes.keys() if _has_default_pickle(cls) else ():
        object.__delattr__(live, name)
    slots = _slots(cls)
    for name, value in attributes.items():
        if name in slots:
            slots[name].__set__(live, value)
        else:
            vars(live)[name] = value
    if items is None:
        return
    # The methods of a subclass may count or transform what they get.
    base: Any = next(
        one for one in (collections.OrderedDict, *_CONTAINERS) if isinstance(live, one)
    )
    if base is array.array:
        del live[:]
    else:
        base.clear(live)
    if isinstance(live, dict):
        for key, value in items.items():
            base.__setitem__(live, key, value)
    else:
        (base.update if base is set else base.extend)(live, items)


def _has_default_pickle(cls: type) -> bool:
    names = ("__getstate__", "__reduce__", "__reduce_ex__")
    return all(getattr(cls, name, None) is getattr(object, name, None) for name in names)


def _slots(cls: type) -> dict[str, Any]:
    own = (vars(base) for base in reversed(cls.__mro__) if "__slots__" in vars(base))
    kind = types.MemberDescriptorType
    return {name: one for names in own for name, one in names.items() if type(one) is kind}


def _attributes(value: Any) -> dict[str, Any]:
    found = dict(_variables.attributes(value))
    for name, slot in _slots(type(value)).items():
        with contextlib.suppress(AttributeError):
            found[name] = slot.__get__(value)
    return found


def _reduced(value: Any) -> tuple[Any, ...] | None:
    """The five values by which pickle describes `value`; None for a global, or if it cannot."""
    if type(value) in _tree.SCALARS or isinstance(value, _CODE):
        return None
    try:
        found = value.__reduce_ex__(_PROTOCOL)
    except Exception:  # Each class chooses its own type of error.
        return None
    return (*found, None, None, None)[:5] if isinstance(found, tuple) else None


def _is_opaque(value: Any) -> bool:
    """Whether to pass `value` on as it is, without a look at what it refers to."""
    if isinstance(value, _CODE) or hasattr(type(value), "__del__"):
        return True
    return _is_array(value) or _reduced(value) is None


def _hash(value: Any) -> int | None:
    """The hash of an object that is identified by its value, such as a date. It must not change."""
    cls: Any = type(value)
    with contextlib.suppress(TypeError):
        return None if cls.__hash__ is object.__hash__ else hash(value)
    return None


def _is_array(value: Any) -> bool:
    return _tree.is_tensor(value) or hasattr(type(value), "__array_finalize__")


def _fits(new: Any, live: Any) -> bool:
    """Whether the tensor or array `live` can take the elements of `new`."""
    if type(new) is not type(live) or (new.dtype, new.shape) != (live.dtype, live.shape):
        return False
    if _tensors.is_dense(live):
        is_fixed = live.is_meta or live.is_inference() or 0 in live.stride()
        return _tensors.is_dense(new) and live.is_leaf and not is_fixed
    return _types.name_of(type(live)) in ("numpy:ndarray", "numpy:memmap") and live.flags.writeable


def _are_equal(one: Any, other: Any) -> bool:
    """Whether two values have equal contents. If they have a `state_dict`, only that counts."""
    pending = [(one, other)]
    seen: dict[tuple[int, int], Any] = {}
    while pending:
        a, b = pair = pending.pop()
        if a is b or (id(a), id(b)) in seen:
            continue
        seen[id(a), id(b)] = pair
        below = (_contents(a), _contents(b)) if type(a) is type(b) else (None, None)
        if below[0] is None or below[1] is None:
            return False
        if isinstance(below[0], list) and len(below[0]) == len(below[1]):
            pending += zip(*below, strict=True)
        elif isinstance(below[0], list) or below[0] != below[1]:
            return False
    return True


def _contents(value: Any) -> Any:
    """A list of the parts of `value`, or else something that `==` can compare. None if unknown."""
    if type(value) in _tree.SCALARS:
        return value if value == value else "nan"
    if _tensors.is_dense(value) and not value.is_meta:
        return value.dtype, value.shape, _encoded.bytes_of(value.resolve_conj())
    if _types.name_of(type(value)) == "numpy:ndarray" and not value.dtype.hasobject:
        return value.dtype, value.shape, value.tobytes()
    if _tree.is_object(value):
        return [value.state_dict()]
    if type(value) in (set, frozenset):
        return value if _tree.are_scalars(value) else list(value)
    if type(value) in (dict, list, tuple):
        return list(value.items() if type(value) is dict else value)
    if (reduced := _reduced(value)) is None:
        return None
    return [*reduced[:3], *(list(items or ()) for items in reduced[3:])]
