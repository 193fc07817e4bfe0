"""Takes a pickle apart without running its code.

DCP stores each leaf of nested dicts and lists under a key of its own, so an export needs the
structure of a pickled value. Every class and function that the pickle names is replaced by a
placeholder here. A leaf that contains one is written as instructions, which take it from the
original pickle when the framework loads it.
"""

from __future__ import annotations

import io
import operator
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from tierkeep._state._paths import Keys, place
from tierkeep.errors import InvalidError

_SCALARS = (type(None), bool, int, float, str, bytes)


class _Placeholder:
    """Stands for an object. It keeps only the items of a subclass of dict or list."""

    named = ("", "")
    items: Any = None

    def __new__(cls, *args: Any, **kwargs: Any) -> _Placeholder:
        made = super().__new__(cls)
        if cls.named in (("collections", "OrderedDict"), ("collections", "defaultdict")):
            made.items = {}
        elif cls.named == ("collections", "Counter"):
            made.items = dict(*args)
        return made

    def __call__(self, *args: Any, **kwargs: Any) -> _Placeholder:
        return _Placeholder()

    def __setstate__(self, state: Any) -> None:
        if self.named == ("collections", "UserDict"):
            self.items = state["data"]

    def __setitem__(self, key: Any, value: Any) -> None:
        if self.items is None:
            self.items = {}
        self.items[key] = value

    def extend(self, values: Iterable[Any]) -> None:
        if self.named != ("collections", "deque"):
            self.items = [*(self.items or ()), *values]


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return type("Placeholder", (_Placeholder,), {"named": (module, name)})


class _Call:
    """Is pickled as a call, and so is unpickled as the result of that call."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def opened(data: bytes, keys: Keys) -> Any:
    """Nested dicts and lists. Pickling and unpickling a leaf gives the leaf that `data` has."""
    try:
        outline = _Unpickler(io.BytesIO(data)).load()
    except Exception as error:  # A malformed pickle can raise any type.
        raise InvalidError(
            f"tierkeep cannot take apart the pickle at {place(keys)} ({error}): resume the job "
            "under tierkeep until torchtitan has saved a step"
        ) from error
    return _resolved(outline, _Call(pickle.loads, data), keys)


def check_key(key: Any, keys: Keys) -> None:
    """Raises unless `str(key)`, which DCP puts into a name, is known."""
    if not _is_plain(key):
        raise InvalidError(
            f"tierkeep cannot write {place(keys)} in torchtitan's format, because a key of that "
            "dict is an object: resume the job under tierkeep until torchtitan has saved a step"
        )


def _resolved(value: Any, original: _Call, keys: Keys) -> Any:
    items = value.items if isinstance(value, _Placeholder) else value
    if isinstance(items, dict):
        resolved = {}
        for key, item in items.items():
            check_key(key, keys)
            resolved[key] = _resolved(item, _Call(operator.getitem, original, key), (*keys, key))
        return resolved
    if isinstance(items, list) and _has_dict(items):
        return [
            _resolved(item, _Call(operator.getitem, original, at), (*keys, at))
            for at, item in enumerate(items)
        ]
    return value if _is_plain(value) else original


def _has_dict(value: Any) -> bool:
    items = value.items if isinstance(value, _Placeholder) else value
    return isinstance(items, dict) or (isinstance(items, list) and any(map(_has_dict, items)))


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_is_plain, value.items()))
    if type(value) in (list, tuple, set, frozenset):
        return all(map(_is_plain, value))
    return type(value) in _SCALARS
