"""Pickles of the types that `allow_pickle` names. Unpickling calls no other code, except that
which creates tensors, arrays and built-in containers.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import io
import itertools
import logging
import os
import pickle
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from tierkeep._base.settings._checks import names as pickled_names
from tierkeep._state._types import TORCH_DTYPES, library, name_of, plain_tensor_types
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: torch's function unpickles its argument without any restriction, so `_load_storage` checks it.
_LOAD_STORAGE = "torch.storage:_load_from_bytes"
#: It could reach any code, but early releases of Python 3.11 pickle each member of an enum with it.
_GETATTR = "builtins:getattr"


def names_in(module: str, names: str) -> frozenset[str]:
    """The form that `allow_pickle` has, for several names of one module."""
    return frozenset(f"{module}:{name}" for name in names.split())


_HARMLESS = frozenset({"tierkeep._state._pickles:load_tensor", _LOAD_STORAGE}).union(
    names_in("builtins", "object bool int float complex str bytes bytearray"),
    names_in("builtins", "tuple list dict set frozenset range slice"),
    names_in("collections", "OrderedDict Counter defaultdict deque"),
    names_in("copyreg", "_reconstructor __newobj__"),
    names_in("numpy", "dtype ndarray"),
    *(names_in(f"numpy.{core}.multiarray", "_reconstruct scalar") for core in ("core", "_core")),
    names_in("torch", " ".join(("Size", "device", *TORCH_DTYPES.values()))),
    names_in("torch._utils", "_rebuild_tensor_v2 _rebuild_tensor_v3 _rebuild_parameter"),
)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, *, is_portable: bool = False) -> None:
        super().__init__(file)
        self._is_portable = is_portable
        #: The ids of the classes and functions so far. They determine the names in the pickle.
        self.code: set[int] = set()

    def reducer_override(self, value: Any) -> Any:
        self.code.add(id(value if callable(value) else type(value)))
        if type(value) in plain_tensor_types() and not self._is_portable:
            library("torch").save(value, file := io.BytesIO())
            return load_tensor, (file.getvalue(),)
        return NotImplemented


class _Trial(pickle.Pickler):
    """Leaves out the elements of tensors and arrays, which may be large and need no name."""

    def reducer_override(self, value: Any) -> Any:
        is_array = name_of(type(value)) == "numpy:ndarray" and not value.dtype.hasobject
        return (tuple, ()) if is_array or type(value) in plain_tensor_types() else NotImplemented


class _Inert:
    """Stands for each class, function and object of a pickle, and does nothing."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        pass

    def __call__(self, *arguments: Any) -> _Inert:
        return self

    __setstate__ = __setitem__ = append = extend = add = __init__


def _names_used(data: bytes) -> set[str]:
    """The names that unpickling `data` looks up. It imports and calls none of them."""
    found: set[str] = set()

    def attribute(owner: Any, name: Any) -> _Inert:
        if owner is not _Inert:  # A class may be an enum.
            found.add(_GETATTR)
        return _Inert()

    class Listing(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            if f"{module}:{name}" == _GETATTR:
                return attribute
            found.add(f"{module}:{name}")
            return _Inert

    with contextlib.suppress(Exception):  # A malformed pickle can raise any type.
        Listing(io.BytesIO(data)).load()
    return found


def _advice(names: Collection[str]) -> str:
    """How to allow `names`, in the way in which the user has started the job."""
    text = "add " + ", ".join(f'"{name}"' for name in sorted(names)) + " to allow_pickle"
    if "_TIERKEEP_ATTACH" not in os.environ:
        return f"{text} or to the variable TIERKEEP_ALLOW_PICKLE"
    listed = ",".join(sorted({*names, *pickled_names(())}))
    return (
        f"{text}. If the script does not pass that argument, start it with "
        f"`tierkeep run --allow-pickle {listed}`, or set TIERKEEP_ALLOW_PICKLE to that list"
    )


@functools.cache
def _checked(allowed: frozenset[str]) -> tuple[set[int], set[str]]:
    """The `_Pickler.code` of earlier pickles, and the names in them that are not `allowed`."""
    return set(), set()


def dumps(value: Any, allowed: Collection[str], *, is_portable: bool = False) -> bytes:
    """Pickles `value`, and warns once of the names that `loads` would refuse. `is_portable`: a
    program without tierkeep must be able to read the result.
    """
    pickler = _Pickler(file := io.BytesIO(), is_portable=is_portable)
    pickler.dump(value)
    data = file.getvalue()
    code, missing = _checked(frozenset(allowed))
    if not pickler.code <= code:
        code |= pickler.code
        if more := _names_used(data).difference(allowed, _HARMLESS, missing):
            missing |= more
            logger.warning(
                "a pickled value in the state uses names that are not allowed, so a restore will "
                "fail until you %s",
                _advice(missing),
            )
    return data


def refusal(values: Sequence[Any], allowed: Collection[str]) -> str:
    """Why a save cannot store the first of `values`, whose types `allowed` lacks. The advice covers
    all of them, and what they contain.
    """
    names = set(_checked(frozenset(allowed))[1])
    why = f"a {type(values[0])}: give it state_dict and load_state_dict, "
    for value in values:
        try:
            _Trial(file := io.BytesIO()).dump(value)
        except Exception as error:  # Each class chooses its own type of error.
            if value is values[0]:
                cause = f"allow_pickle cannot help, because pickling it fails ({error})"
                return f"{why}or make it a dataclass. {cause}"
            continue
        names |= {name_of(type(value)), *(_names_used(file.getvalue()) - _HARMLESS)}
    return f"{why}make it a dataclass, or {_advice(names.difference(allowed))}"


def load_tensor(data: bytes) -> Any:
    """Checkpoints refer to this function by its module and name: do not move it."""
    return library("torch").load(io.BytesIO(data), weights_only=True)


class _StorageCheck(pickle.Unpickler):
    """Accepts only the types of torch's storages, and calls nothing."""

    def find_class(self, module: str, name: str) -> None:
        if module not in ("torch", "torch.storage") or not name.endswith("Storage"):
            raise InvalidError(f"it uses {module}:{name}")

    def persistent_load(self, pid: Any) -> None:
        pass


def _load_storage(data: bytes) -> Any:
    """`data` is five pickles and then the elements. `weights_only` does not read that format."""
    file = io.BytesIO(data)
    try:
        if not data.startswith(pickle.PROTO):  # torch would read a zip archive in another way.
            raise InvalidError("it does not begin with a pickle")
        for _ in range(5):
            _StorageCheck(file).load()
    except Exception as error:  # A malformed pickle can raise any type.
        raise InvalidError(f"a pickle in the checkpoint has an invalid tensor: {error}") from error
    return library("torch").load(io.BytesIO(data), weights_only=False)


class _NamedOnly(pickle.Unpickler):
    def __init__(self, data: bytes, allowed: Collection[str], others: Iterable[bytes]) -> None:
        super().__init__(io.BytesIO(data))
        self._allowed, self._all = allowed, itertools.chain([data], others)

    def find_class(self, module: str, name: str) -> Any:
        used = f"{module}:{name}"
        if used == _LOAD_STORAGE:
            return _load_storage
        if used in self._allowed or used in _HARMLESS:
            return super().find_class(module, name)
        if used == _GETATTR:
            return self._enum_member
        raise self._refusal(used)

    def _enum_member(self, owner: Any, name: Any) -> Any:
        if isinstance(owner, enum.EnumMeta) and name in owner.__members__:
            return owner.__members__[name]
        raise self._refusal(_GETATTR)

    def _refusal(self, used: str) -> InvalidError:
        names = {used}.union(*map(_names_used, self._all)).difference(self._allowed, _HARMLESS)
        return InvalidError(
            f"a pickle in the checkpoint uses {used}: if you trust the checkpoint, {_advice(names)}"
        )


def unpickle(data: bytes, allowed: Collection[str], others: Iterable[bytes] = ()) -> Any:
    """Raises `InvalidError` if `data` uses a name that is neither harmless nor `allowed`. Its
    advice also covers `others`, the checkpoint's other pickles.
    """
    return _NamedOnly(data, allowed, others).load()


def loads(data: bytes, allowed: Collection[str], others: Iterable[bytes] = ()) -> Any:
    """The same for a value that was pickled because `allow_pickle` named its type."""
    if not allowed:
        used = _names_used(data).union(*map(_names_used, others))
        raise InvalidError(
            "the checkpoint has a pickle here, which could run code: if you trust the checkpoint, "
            + _advice(used - _HARMLESS or used or ["module:Name"])
        )
    return unpickle(data, allowed, others)
