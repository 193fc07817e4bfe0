"""The random number generators that shuffle and augment the data."""

from __future__ import annotations

import contextlib
import functools
import heapq
import importlib
import itertools
import random
import sys
import types
import zlib
from collections.abc import Callable, Container, Iterator
from typing import Any

from tierkeep._job.loaders.parts import parts_of
from tierkeep._state import _data_libraries, _encoded, _tree
from tierkeep._state._paths import place
from tierkeep._state._rng import gpus_in_use, is_generator, plain
from tierkeep._state._variables import attributes

#: Plain states by name. The name of a generator of the data is its path, and begins with a dot.
States = dict[str, Any]
#: The keys that lead from the data to an object.
_Route = tuple[Any, ...]

#: The search for generators ends after so many objects, because a data set may have millions.
_VISITS_MAX = 5000
_ITEMS_MAX = 1000
_OPAQUE = (type, types.ModuleType, types.FunctionType)


class Generators:
    """The global generators, those of the `state`, and those that `data` contains: in its samplers,
    data sets and transforms, also inside lists and dicts. Generators of the data that are created
    later are found only in the attributes of its `parts_of`.
    """

    def __init__(self, data: Any, state: Any = None) -> None:
        self._data = data
        leaves = _tree.leaves(state, tensors=False)
        self._of_state = {f"state/{place(keys)}": one for keys, one in leaves if is_generator(one)}
        for part in parts_of(data).values():
            if attributes(part).get("num_workers") == 0:
                _data_libraries.create_generator(attributes(part).get("collate_fn"))
        self._routes = _routes_to_generators(data)

    def own(self) -> dict[str, Any]:
        """Those of the data, by name."""
        found = {}
        for path, part in parts_of(self._data).items():
            for name, value in attributes(part).items():
                if type(value) not in _tree.SCALARS and is_generator(value):
                    found[f"{path}.{name}"] = value
        known = set(map(id, found.values()))
        for route in self._routes:
            value = functools.reduce(_member, route, self._data)
            if id(value) not in known and is_generator(value):
                known.add(id(value))
                found["".join(f".{key}" for key in route)] = value
        return found

    def watcher(self) -> Callable[[], dict[str, Any]]:
        """A quick function for each batch, which returns the states as the libraries have them."""
        getters = [(name, one.state_dict) for name, one in self._all().items()]
        return lambda: {name: get() for name, get in getters}

    def states(self) -> States:
        return {name: plain(state) for name, state in self.watcher()().items()}

    def load(self, states: States) -> None:
        for name, one in self._all().items() if states else ():
            if name not in states:
                continue
            state = states[name]
            if isinstance(state, bytes):
                torch = sys.modules["torch"]
                state = torch.frombuffer(bytearray(state), dtype=torch.uint8)
            one.load_state_dict(state)

    @contextlib.contextmanager
    def kept(self, except_for: Container[str] = ()) -> Iterator[None]:
        """Undoes the block's draws."""
        before = {name: state for name, state in self.states().items() if name not in except_for}
        try:
            yield
        finally:
            self.load(before)

    def _all(self) -> dict[str, Any]:
        found: dict[str, Any] = {"python": _encoded.Accessors(random.getstate, random.setstate)}
        if sys.modules.get("numpy"):
            module = importlib.import_module("numpy.random")
            found["numpy"] = _encoded.Accessors(lambda: module.get_state(False), module.set_state)
        if torch := sys.modules.get("torch"):
            found["torch"] = _encoded.Accessors(torch.get_rng_state, torch.set_rng_state)
            for kind, gpus in gpus_in_use(torch).items():  # A wrapper may augment on the GPU.
                found[kind] = _encoded.Accessors(gpus.get_rng_state, gpus.set_rng_state)
        others = self._of_state | self.own()
        return found | {name: _encoded.accessors(one) for name, one in others.items()}


def origin_of(state: Any) -> int:
    """A checksum by which ranks see that a generator has begun with the same numbers."""
    return zlib.crc32(repr(plain(state)).encode())


def _routes_to_generators(data: Any) -> list[_Route]:
    """The items of a long list are searched last, because those are usually rows."""
    routes = []
    seen = {id(data)}
    order = itertools.count()
    pending: list[tuple[int, int, _Route, Any]] = [(1, next(order), (), data)]
    for _ in range(_VISITS_MAX):
        if not pending:
            break
        crowd, _, route, value = heapq.heappop(pending)
        if is_generator(value):
            routes.append(route)
            continue
        members = _members(value)
        if type(value) in (list, tuple, *_tree.DICTS):
            crowd *= len(value)
        for key, member in members.items():
            has_room = len(pending) < _VISITS_MAX or is_generator(member)
            if has_room and type(member) not in _tree.SCALARS and id(member) not in seen:
                seen.add(id(member))
                heapq.heappush(pending, (crowd, next(order), (*route, key), member))
    return routes


def _members(value: Any) -> dict[Any, Any]:
    """This runs no code of the script, so it starts no lazy loading."""
    kind = type(value)
    if kind in _tree.DICTS:
        rows = itertools.islice(value.items(), _ITEMS_MAX)
        return {key: item for key, item in rows if type(key) in (str, int)}
    if kind in (list, tuple):
        return dict(enumerate(value[:_ITEMS_MAX]))
    if kind is functools.partial:
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if kind in (types.MethodType, types.BuiltinMethodType):
        return {"__self__": value.__self__}
    return {} if issubclass(kind, _OPAQUE) else dict(attributes(value))


def _member(value: Any, key: Any) -> Any:
    """None if the script has changed the data so that it has no such member."""
    if type(value) in (list, tuple):
        return value[key] if type(key) is int and key < len(value) else None
    return (value if type(value) in _tree.DICTS else _members(value)).get(key)
