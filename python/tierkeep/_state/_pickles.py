"""Pickles of the types that `allow_pickle` names. Unpickling calls no other code, except that
which creates tensors, arrays and built-in containers.
"""

from __future__ import annotations

import functools
import io
import logging
import pickle
import types
from collections.abc import Collection
from typing import Any

from tierkeep._state._types import TORCH_DTYPES, library, plain_tensor_types
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: torch's function unpickles its argument without any restriction, so `_load_storage` checks it.
_LOAD_STORAGE = "torch.storage:_load_from_bytes"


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
    allowed: Collection[str] = ()
    is_portable = False

    def reducer_override(self, value: Any) -> Any:
        if type(value) in plain_tensor_types() and not self.is_portable:
            library("torch").save(value, file := io.BytesIO())
            return load_tensor, (file.getvalue(),)
        if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
            name = f"{value.__module__}:{value.__qualname__}"
            if name not in self.allowed and name not in _HARMLESS:
                _warn_once(name)
        return NotImplemented


@functools.cache
def _warn_once(name: str) -> None:
    logger.warning(
        'a pickled value in the state uses %s, so a restore will fail until you add "%s" to '
        "allow_pickle",
        name,
        name,
    )


def dumps(value: Any, allowed: Collection[str], *, is_portable: bool = False) -> bytes:
    """Pickles `value`, and warns of each name that `loads` would refuse. `is_portable`: a program
    without tierkeep must be able to read the result.
    """
    pickler = _Pickler(file := io.BytesIO())
    pickler.allowed, pickler.is_portable = allowed, is_portable
    pickler.dump(value)
    return file.getvalue()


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
    def __init__(self, data: bytes, allowed: Collection[str]) -> None:
        super().__init__(io.BytesIO(data))
        self.allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        if f"{module}:{name}" == _LOAD_STORAGE:
            return _load_storage
        if f"{module}:{name}" in self.allowed or f"{module}:{name}" in _HARMLESS:
            return super().find_class(module, name)
        raise InvalidError(
            f"a pickle in the checkpoint uses {module}:{name}: if you trust the checkpoint, add "
            f'"{module}:{name}" to allow_pickle'
        )


def unpickle(data: bytes, allowed: Collection[str]) -> Any:
    """Raises `InvalidError` if `data` uses a name that is neither harmless nor `allowed`."""
    return _NamedOnly(data, allowed).load()


def loads(data: bytes, allowed: Collection[str]) -> Any:
    """The same for a value that was pickled because `allow_pickle` named its type."""
    if not allowed:
        raise InvalidError(
            "the checkpoint has a pickle here, which could run code: if you trust the checkpoint, "
            'name the pickled type, as in allow_pickle=["module:Name"]'
        )
    return unpickle(data, allowed)
