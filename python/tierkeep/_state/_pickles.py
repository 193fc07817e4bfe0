"""Pickles of the types that `allow_pickle` names. Unpickling calls no other code, except that
which creates tensors and built-in containers.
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

_HARMLESS = frozenset(
    {"copyreg:_reconstructor", "copyreg:__newobj__", "builtins:object", "collections:OrderedDict"}
    | {"tierkeep._state._pickles:load_tensor"}
    | {f"torch:{name}" for name in ("Size", "device", *TORCH_DTYPES.values())}
)


class _Pickler(pickle.Pickler):
    allowed: Collection[str] = ()

    def reducer_override(self, value: Any) -> Any:
        if type(value) in plain_tensor_types():
            # torch's own pickle of a tensor can only be read without any restriction.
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


def dumps(value: Any, allowed: Collection[str]) -> bytes:
    """Pickles `value`, and warns of each name that `loads` would refuse."""
    pickler = _Pickler(file := io.BytesIO())
    pickler.allowed = allowed
    pickler.dump(value)
    return file.getvalue()


def load_tensor(data: bytes) -> Any:
    """Checkpoints refer to this function by its module and name: do not move it."""
    return library("torch").load(io.BytesIO(data), weights_only=True)


class _NamedOnly(pickle.Unpickler):
    def __init__(self, data: bytes, allowed: Collection[str]) -> None:
        super().__init__(io.BytesIO(data))
        self.allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        if f"{module}:{name}" in self.allowed or f"{module}:{name}" in _HARMLESS:
            return super().find_class(module, name)
        raise InvalidError(
            f"a pickle in the checkpoint uses {module}:{name}: if you trust the checkpoint, add "
            f'"{module}:{name}" to allow_pickle'
        )


def loads(data: bytes, allowed: Collection[str]) -> Any:
    """Unpickles `data`. Raises `InvalidError` if it uses a name that is not `allowed`."""
    if not allowed:
        raise InvalidError(
            "the checkpoint has a pickle here, which could run code: if you trust the checkpoint, "
            'name the pickled type, as in allow_pickle=["module:Name"]'
        )
    return _NamedOnly(data, allowed).load()
