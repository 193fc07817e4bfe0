"""Markers, which the Rust side puts into a stored tree wherever Python must still make a value:
look up a type, allocate a tensor, make the keys of a dict.

This module only defines the markers. `_rebuild` and `_restore` make the values.
Each marker has a docstring, because `dataclass` otherwise computes one, which slows the import.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

#: The key, in a state that is a dict, of the record about the script (`_script`).
SCRIPT = "tierkeep:script"


@dataclass(slots=True, eq=False)
class Tensor:
    """A tensor or an array, whose bytes are in the payload."""

    #: The name in the shard's tensor table. A `#` at the end marks a sharded tensor.
    name: str
    lib: str
    param: bool
    #: The rank whose table has the tensor; None: this rank.
    rank: int | None = None


@dataclass(slots=True, eq=False)
class Object:
    """The `state_dict()` of an object, at the path of the object."""

    tree: Any


@dataclass(slots=True, eq=False)
class Foreign:
    """A value that this rank did not save, from the first rank that did."""

    tree: Any
    #: The values of the other ranks that saved it.
    others: list[Any]
    #: True: restored together with the container that it is in. False: restored only if the live
    #: state has a value at this path.
    inner: bool


@dataclass(slots=True, eq=False)
class Mapping:
    """A dict of any kind."""

    kind: str
    entries: list[tuple[Any, Any]]
    factory: str | None


@dataclass(slots=True, eq=False)
class Set:
    """A set or a frozenset."""

    kind: str
    items: list[Any]


@dataclass(slots=True, eq=False)
class Deque:
    """A `collections.deque`."""

    maxlen: int | None
    items: list[Any]


@dataclass(slots=True, eq=False)
class NamedTuple:
    """A named tuple."""

    type_name: str
    fields: dict[str, Any]


@dataclass(slots=True, eq=False)
class Dataclass:
    """An instance of a dataclass."""

    type_name: str
    fields: dict[str, Any]


@dataclass(slots=True, eq=False)
class Enum:
    """A member of an enum."""

    type_name: str
    name: str


@dataclass(slots=True, eq=False)
class NumpyScalar:
    """One of numpy's numbers."""

    dtype: str
    data: bytes


@dataclass(slots=True, eq=False)
class TorchDtype:
    """A `torch.dtype`."""

    name: str


@dataclass(slots=True, eq=False)
class TorchSize:
    """A `torch.Size`."""

    dims: tuple[int, ...]


@dataclass(slots=True, eq=False)
class TorchDevice:
    """A `torch.device`."""

    name: str


@dataclass(slots=True, eq=False)
class Pickle:
    """A pickled value."""

    data: bytes


def kind(saved: Any) -> str:
    """What kind of value was saved, for messages."""
    names = {Mapping: "a dict", Tensor: "a tensor", Object: "an object", type(None): "None"}
    return names.get(type(saved), type(saved).__name__)
