"""Makes new values from a stored tree: markers become values, and tensors get new memory.

`Builder.make` returns a function for each part of the tree. Callers run these functions after the
bytes are read. This module does not know the live state: `_restore` does.
"""

from __future__ import annotations

import collections
import contextlib
import gc
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from tierkeep import _jax
from tierkeep._restore import _merge
from tierkeep._state import _markers, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import MISSING
from tierkeep.errors import InvalidError, TierkeepError, UnavailableError

Make = Callable[[], Any]


class Part(NamedTuple):
    """A box of a tensor, to be read."""

    #: The tensor's name in its table. A `#` at the end marks a sharded tensor.
    name: str
    #: The shape of the whole tensor.
    shape: tuple[int, ...]
    #: Where the box begins in the tensor, in elements.
    offset: tuple[int, ...]
    #: The shape of the box.
    size: tuple[int, ...]
    #: The rank whose shard has the tensor; None: this rank's own shard.
    rank: int | None


#: What to read: a tensor of this rank's shard, by its name, or a box of any rank's tensor.
Key = str | Part


def key_of(saved: _markers.Tensor, shape: tuple[int, ...]) -> Key:
    """The `Key` of a whole tensor."""
    if saved.rank is None and not saved.name.endswith("#"):
        return saved.name
    return Part(saved.name, shape, (0,) * len(shape), shape, saved.rank)


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Pauses Python's garbage collector. A plan makes several objects for each tensor, and all stay
    alive. With many tensors, the collector would search the whole heap again and again for nothing.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class Source(Protocol):
    """Tensors by name, and their bytes: the shard of one rank (`Found`), or a
    file with the same methods.
    """

    @property
    def tensors(self) -> dict[str, tuple[str, tuple[int, ...]]]: ...
    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]: ...


class Builder:
    """Makes new values from the tree of one shard."""

    def __init__(
        self,
        found: Source,
        allow_pickle: Collection[str],
        others: Mapping[int, _merge.Table] | None = None,
    ) -> None:
        self.found = found
        self.table = found.tensors
        #: Maps other ranks to the tensor tables of their shards.
        self.others = others or {}
        self.allow_pickle = allow_pickle
        #: Maps a `Key` to the torch tensor or numpy array that gets its bytes.
        self.targets: dict[Key, Any] = {}
        #: Maps (`Key`, library, whether it is a parameter) to the tensor that was made. All names
        #: of a tied tensor share it.
        self.made: dict[tuple[Key, str, bool], Any] = {}
        #: Maps a `Key` to the JAX array that was made.
        self.arrays: dict[Key, Any] = {}

    def read(self, threads: int | None) -> tuple[str, list[str]]:
        """Reads the bytes. Returns the tier that most bytes came from, and a
        sentence for each damaged copy.
        """
        return self.found.read([list(self.targets.items())], threads)

    def make(self, saved: Any, keys: Keys) -> Make:
        """Plans new values, new containers and new tensors for `saved`. An object becomes the dict
        that its `state_dict()` returned.
        """
        if isinstance(saved, _markers.Foreign):
            return self.make(self.foreign(saved, keys), keys)
        if _merge.is_gap(saved):
            return lambda: None
        if isinstance(saved, _markers.Object):
            return self.make(saved.tree, keys)
        if isinstance(saved, _markers.Tensor):
            return self.make_tensor(saved, keys)
        if type(saved) is list:
            items = self.make_all(saved, keys)
            return lambda: [make() for make in items]
        if type(saved) is tuple:
            items = self.make_all(saved, keys)
            return lambda: tuple(make() for make in items)
        if isinstance(saved, _markers.Mapping):
            return self._make_mapping(saved, keys)
        if isinstance(saved, _markers.Deque):
            items, maxlen = self.make_all(saved.items, keys), saved.maxlen
            return lambda: collections.deque((make() for make in items), maxlen)
        if isinstance(saved, _markers.NamedTuple):
            named = saved
            items = self.make_fields(named.fields, keys)
            return lambda: _types.make_named_tuple(named, [make() for make in items])
        if isinstance(saved, _markers.Dataclass):
            record = saved
            items = self.make_fields(record.fields, keys)
            return lambda: _types.make_dataclass(record, [make() for make in items])
        value = self.leaf(saved, keys)
        return lambda: value

    def make_all(self, items: Sequence[Any], keys: Keys) -> list[Make]:
        return [self.make(item, (*keys, index)) for index, item in enumerate(own(items))]

    def make_fields(self, fields: dict[str, Any], keys: Keys) -> list[Make]:
        return [self.make(item, (*keys, name)) for name, item in fields.items()]

    def _make_mapping(self, saved: _markers.Mapping, keys: Keys) -> Make:
        entries = [
            (key, self.make(value, (*keys, key))) for key, value in self.entries(saved, keys)
        ]
        return lambda: _types.make_mapping(saved, {key: make() for key, make in entries})

    def entries(
        self, saved: _markers.Mapping, keys: Keys, live: Container[Any] = ()
    ) -> list[tuple[Any, Any]]:
        """The entries of a mapping, with their keys made. An entry that only other ranks saved is
        left out, unless `live` has its key or the mapping itself comes from another rank.
        """
        rows = []
        for mark, value in saved.entries:
            if mark == _markers.SCRIPT and _merge.is_gap(value):
                continue
            key = self.hashable(mark, keys)
            if not isinstance(value, _markers.Foreign):
                rows.append((key, value))
            elif value.inner or key in live:
                rows.append((key, self.foreign(value, (*keys, key))))
        if len({key for key, _ in rows}) != len(rows):
            raise InvalidError(f"{place(keys)}: the checkpoint has two equal keys in this dict")
        return rows

    def foreign(self, saved: _markers.Foreign, keys: Keys) -> Any:
        """The saved value at a path that only other ranks saved."""
        return saved.tree

    def hashable(self, saved: Any, keys: Keys) -> Any:
        """Makes a key of a dict, or a member of a set."""
        if type(saved) is str or type(saved) is int:
            return saved
        value = self.make(saved, keys)()
        try:
            hash(value)
        except TypeError as error:
            why = "cannot be a dict key or in a set, because it has no hash"
            raise InvalidError(f"{place(keys)}: {value!r} {why}") from error
        return value

    def leaf(self, saved: Any, keys: Keys, live: object = MISSING) -> Any:
        """Makes a value that has no paths below it, such as a set, an enum or a number."""
        try:
            if isinstance(saved, _markers.Set):
                items = [self.hashable(item, keys) for item in saved.items]
                return set(items) if saved.kind == "set" else frozenset(items)
            if isinstance(saved, _markers.Enum):
                return _types.make_enum(saved, live)
            if isinstance(saved, _markers.NumpyScalar):
                return _types.make_numpy_scalar(saved)
            if isinstance(saved, _markers.TorchDtype | _markers.TorchSize | _markers.TorchDevice):
                return _types.make_torch(saved)
            if isinstance(saved, _markers.Pickle):
                return _types.unpickle(saved.data, self.allow_pickle)
        except TierkeepError as error:
            error.add_note(f"(at {place(keys)})")
            raise
        return saved

    def make_tensor(self, saved: _markers.Tensor, keys: Keys) -> Make:
        """Plans a new tensor. A JAX array becomes a numpy array if the script has not
        imported JAX.
        """
        memory = self.fresh(saved, keys)
        if saved.lib != "jax" or _jax.if_imported() is None:
            return lambda: memory
        arrays = self.arrays
        key = key_of(saved, self.entry(saved, keys)[1])

        def make() -> Any:
            if key not in arrays:
                arrays[key] = _jax.array(memory)
            return arrays[key]

        return make

    def fresh(self, saved: _markers.Tensor, keys: Keys) -> Any:
        """New memory for a tensor. All names of a tied tensor share it."""
        name = key_of(saved, self.entry(saved, keys)[1])
        key = (name, saved.lib, saved.param)
        if key not in self.made:
            base = (name, saved.lib, False)
            if base not in self.made:
                self.made[base] = self._bind(saved, keys)
            self.made[key] = _parameter(self.made[base]) if saved.param else self.made[base]
        return self.made[key]

    def _bind(self, saved: _markers.Tensor, keys: Keys) -> Any:
        dtype, shape = self.entry(saved, keys)
        key = key_of(saved, shape)
        current = self.targets.get(key)
        if current is not None and (saved.lib == "torch") == _is_torch(current):
            return current
        if current is not None:
            # The two names were saved from two libraries, as a torch tensor and a numpy view of it:
            # let them share memory again.
            return (
                current.numpy()
                if _is_torch(current)
                else _types.library("torch").from_numpy(current)
            )
        self.targets[key] = empty(saved.lib, dtype, shape, keys)
        return self.targets[key]

    def entry(self, saved: _markers.Tensor, keys: Keys) -> tuple[str, tuple[int, ...]]:
        """The dtype (as safetensors names it) and the shape of a saved tensor."""
        table = self.table if saved.rank is None else self.others.get(saved.rank, {})
        entry = table.get(saved.name)
        if entry is None and saved.name.endswith("#"):
            # This rank may have no box of a sharded tensor: look in the tables of other ranks too.
            others = self.others.values()
            entry = next((found[saved.name] for found in others if saved.name in found), None)
        if entry is None:
            raise InvalidError(f"{place(keys)}: the checkpoint has no tensor {saved.name}")
        return entry


def own(items: Sequence[Any], live: int = 0) -> Sequence[Any]:
    """`items` without those at the end that only other ranks saved, but no shorter than the live
    list, which has `live` items.
    """
    count = len(items)
    while count > live and (
        _merge.is_gap(items[count - 1])
        or (isinstance(items[count - 1], _markers.Foreign) and not items[count - 1].inner)
    ):
        count -= 1
    return items[:count]


def _is_torch(tensor: object) -> bool:
    torch = _types.torch_if_imported()
    return torch is not None and isinstance(tensor, torch.Tensor)


def _parameter(tensor: Any) -> Any:
    if not _is_torch(tensor):
        return tensor
    torch = _types.torch_if_imported()
    learns = tensor.is_floating_point() or tensor.is_complex()
    return torch.nn.Parameter(tensor, requires_grad=learns)


def empty(lib: str, dtype: str, shape: Sequence[int], keys: Keys) -> Any:
    """New memory on the CPU for a tensor that was saved from the library `lib`."""
    torch = _types.library("torch") if lib == "torch" else None
    if torch is not None and dtype in _types.TORCH_DTYPES:
        name = _types.TORCH_DTYPES[dtype]
        if not hasattr(torch, name):
            raise UnavailableError(
                f"{place(keys)}: torch {torch.__version__} has no dtype {name}: upgrade torch"
            )
        if dtype == "F4":
            shape = (*shape[:-1], shape[-1] // 2)
        return torch.empty(tuple(shape), dtype=getattr(torch, name), device="cpu")
    numpy = _types.library("numpy")
    if numpy is None:
        raise UnavailableError(f"{place(keys)}: to read tensors, install torch or numpy")
    if dtype in _types.NUMPY_DTYPES:
        return numpy.empty(tuple(shape), dtype=_types.NUMPY_DTYPES[dtype])
    more = _types.library("ml_dtypes") if dtype in _types.ML_DTYPES else None
    if more is not None:
        return numpy.empty(tuple(shape), dtype=getattr(more, _types.ML_DTYPES[dtype]))
    raise UnavailableError(
        f"{place(keys)}: numpy has no dtype {dtype}: install torch or ml_dtypes, or read only "
        "other tensors (include=)"
    )
