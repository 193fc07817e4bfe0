"""Markers, which the Rust side puts into a stored tree wherever Python must still make a value:
look up a type, allocate a tensor, make the keys of a dict.

This module only defines the markers. `tierkeep._restore` makes the values.
Each marker has a docstring, because `dataclass` otherwise computes one, which slows the import.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

#: The key of an adapter's values that may differ between ranks and runs, and are not compared.
PER_RANK = "tierkeep_per_rank"

#: The key, in a state that is a dict, of the record about the script (`_script`).
SCRIPT = "tierkeep:script"
#: Its field, in a state that is a dataclass or a NamedTuple.
SCRIPT_FIELD = "tierkeep_script_"
#: The field of that record with the gradients. The core knows it too (`core/src/state/path.rs`).
GRADIENTS = "tierkeep_gradients"
#: The key of the files that `BestModels` has added to a state. A restore skips it.
BEST_FILES = "tierkeep:best"
#: The key, in a step of an attached Orbax manager, of all that is no array.
ORBAX = "tierkeep:orbax"
#: The key, in a step of Megatron-LM, of the job's layout and of where its first weights came from.
MEGATRON = "tierkeep:megatron"


@dataclass(slots=True, eq=False)
class Tensor:
    """A tensor or an array, whose bytes are in the payload."""

    #: The name in the shard's tensor table. A `#` at the end marks a sharded tensor.
    name: str
    lib: str
    param: bool
    #: The rank whose table has the tensor; None: this rank.
    rank: int | None = None

    @property
    def is_weak(self) -> bool:
        """Whether this is a weakly typed array of JAX, for which `param` is set."""
        return self.param and self.lib == "jax"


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
    if isinstance(saved, NamedTuple | Dataclass):
        return saved.type_name
    names = {Mapping: "a dict", Tensor: "a tensor", Object: "an object", type(None): "None"}
    return names.get(type(saved), type(saved).__name__)


def children(saved: Any) -> dict[Any, Any] | None:
    """The children of a saved container or object, by key or index; None for any other value."""
    if isinstance(saved, Object):
        return children(saved.tree)
    if isinstance(saved, Mapping):
        return {key if isinstance(key, str | int) else repr(key): v for key, v in saved.entries}
    if isinstance(saved, NamedTuple | Dataclass):
        return saved.fields
    items = saved.items if isinstance(saved, Deque) else saved
    return dict(enumerate(items)) if isinstance(items, list | tuple) else None


def below(tree: Any, keys: Iterable[Any]) -> Any:
    """The saved value at a path through any containers; None if there is none."""
    for key in keys:
        tree = (children(tree) or {}).get(key)
    return tree


def find(tree: Any, test: Callable[[Any], bool]) -> Iterator[Any]:
    """The values in a saved tree that pass `test`."""
    pending = [tree]
    while pending:
        if test(saved := pending.pop()):
            yield saved
        else:
            pending += [saved.tree] if type(saved) is Object else (children(saved) or {}).values()


def at(tree: Any, *keys: str) -> Any:
    """The saved value below these keys of dicts and objects; None if there is none."""
    for key in keys:
        tree = bare(tree)
        tree = dict(tree.entries).get(key) if isinstance(tree, Mapping) else None
    return bare(tree)


def here(saved: Any) -> Any:
    """The saved value itself, also if only other ranks saved it."""
    return saved.tree if isinstance(saved, Foreign) else saved


def bare(saved: Any) -> Any:
    """The state of a saved object; any other value itself."""
    return saved.tree if isinstance(saved, Object) else saved
