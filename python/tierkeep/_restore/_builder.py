"""Makes new values from a stored tree: markers become values, and tensors get new memory.

`Builder.make` returns a function for each part of the tree. Callers run these functions after the
bytes are read. This module changes no live value.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import types
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from tierkeep._base._notes import add_note
from tierkeep._restore import _merge
from tierkeep._state import _encoded, _gaps, _jax, _markers, _pickles, _tree, _types
from tierkeep._state._paths import Exclude, Keys, place
from tierkeep._state._types import MISSING, is_torch_tensor
from tierkeep._state.torch import _tensors
from tierkeep._state.torch._placement import Placement
from tierkeep._tierkeep import plain_values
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
        exclude: Exclude | None = None,
        table: _merge.Table | None = None,
    ) -> None:
        self.found, self._exclude = found, exclude or Exclude()
        #: The strides for new memory, by the name of the tensor. Default: contiguous.
        self.strides: Mapping[str, list[int]] = {}
        #: The names of the tensors that are trained, but are no parameters.
        self.requires_grad: Container[str] = ()
        #: Chooses the device of a tensor that replaces no live one.
        self.placement = Placement()
        #: Maps the id of a tensor in `made` to its copy on that device.
        self._moved: dict[int, Any] = {}
        #: The paths of saved objects that come back as their plain state.
        self.not_created: list[Keys] = []
        #: Called before a tensor gets new memory.
        self.before_allocation: Callable[[Key], None] = lambda key: None
        #: `allocator` for a library and an entry of the table.
        self.allocator = functools.cache(lambda lib, form: allocator(lib, form[0], form[1], ()))
        #: Reads a `ShardedSubclass` into one plain tensor (`SavedShards.unsharded`).
        self.unsharded: Callable[[Any, Keys], Any] = _refuse_subclass
        #: Whether some ranks saved their shards of a plain tensor as such a subclass.
        self.is_mixed: Callable[[_markers.Tensor], bool] = lambda saved: False
        #: Whether tensors may be planned without `make_tensor`, `matched` and `CopyPlan.fitting`.
        self.has_shortcut = type(self).make_tensor is Builder.make_tensor
        #: Maps each path for which a tensor was planned to the name of that tensor.
        self.matched: dict[Keys, str] = {}
        #: The planned values that only other ranks saved, by path.
        self.borrowed: dict[Keys, _markers.Foreign] = {}
        #: A caller that has the table passes it, because a source computes it each time.
        self.table = found.tensors if table is None else table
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

    def build(self, saved: Any, keys: Keys, threads: int | None) -> Any:
        """The new value for `saved`, with the bytes of its tensors."""
        make = self.make(saved, keys)
        if self.targets:
            self.read(threads)
        return make()

    def make(
        self,
        saved: Any,
        keys: Keys,
        like: Any = MISSING,
        below: Callable[[Any, Any, Keys], Make] | None = None,
    ) -> Make:
        """Plans new values, new containers and new tensors for `saved`. An object becomes the dict
        that its `state_dict()` returned.

        Args:
            like: the live value at this path, whose class is used if it is the saved one.
            below: plans a child from its saved value, live value and path. Default: this method.
        """
        if type(saved) in _tree.SCALARS:
            return lambda: saved
        if isinstance(saved, _markers.Foreign):
            return self.make(self.foreign(saved, keys), keys, like, below)
        if _gaps.is_gap(saved):
            return lambda: None
        if isinstance(saved, _markers.Object):
            if like is None or like is MISSING:
                self.not_created.append(keys)
            return self.make(saved.tree, keys, like, below)
        if isinstance(saved, _markers.Tensor) and not self.is_mixed(saved):
            return (self.make_tensor if _tree.is_tensor(like) else self.make_placed)(saved, keys)
        kind = _encoded.kind_of(saved)
        if kind is _encoded.ShardedSubclass or isinstance(saved, _markers.Tensor):
            tensor = self.unsharded(saved, keys)
            return lambda: tensor
        live = _tree.children(_encoded.encode(like) if kind in _encoded.TENSORS else like) or ()

        def plan(rows: Iterable[tuple[Any, Any]]) -> Callable[[], list[Any]]:
            makes = [
                below(value, _tree.child(live, key), (*keys, key))
                if below
                else self.make(value, (*keys, key))
                for key, value in rows
            ]
            return lambda: [make() for make in makes]

        if isinstance(saved, _markers.Mapping):
            rows = dict(self.entries(saved, keys, live if isinstance(live, dict) else ()))
            if (plain := self.plain(rows.values(), live, keys)) is not None:
                made = dict(zip(rows, plain, strict=True))
                return lambda: _types.make_mapping(saved, dict(made), like)
            values = plan(rows.items())
            # An entry is MISSING if it is excluded and has no live value.
            return lambda: _types.make_mapping(
                saved, {k: v for k, v in zip(rows, values(), strict=True) if v is not MISSING}, like
            )
        if type(saved) in (list, tuple, _markers.Deque):
            items = own(getattr(saved, "items", saved), len(live))
            plain = self.plain(items, live, keys)
            values = plan(enumerate(items)) if plain is None else plain.copy
            if isinstance(saved, _markers.Deque):
                return lambda: collections.deque(values(), saved.maxlen)
            return lambda: type(saved)(values())
        if isinstance(saved, _markers.NamedTuple | _markers.Dataclass):
            values = plan(saved.fields.items())
            if kind is _encoded.Subclass:  # Raises before anything has changed.
                _encoded.subclass_named(_markers.here(saved.fields["type_name"]), like)
            if kind is not None:
                return lambda: kind(*values()).decode(like)
            if isinstance(saved, _markers.NamedTuple):
                return lambda: _types.make_named_tuple(saved, values(), like)
            return lambda: _types.make_dataclass(saved, values(), like)
        value = self.leaf(saved, keys, like)
        return lambda: value

    def plain(self, items: Iterable[Any], live: Collection[Any], keys: Keys) -> list[Any] | None:
        """The values of the children of the container at `keys`, if none needs a plan of its own.
        They replace the `live` children. If there are none, they may have tensors too.
        """
        values = live.values() if isinstance(live, Mapping) else live
        if self._exclude.may_match_below(keys) or not _tree.are_scalars(values):
            return None
        is_new = self.has_shortcut and not live and not self.placement.has_gpu

        def make(saved: Any, fields: list[Any] | None = None) -> Any:
            kind = type(saved)
            if kind is _markers.NumpyScalar:
                return _types.make_numpy_scalar(saved)
            if kind is _markers.Tensor and is_new and not self.is_mixed(saved):
                is_local = saved.rank is None and saved.name[-1:] != "#" and saved.lib != "jax"
                return self.fresh(saved, keys) if is_local else None
            if fields is None or not is_new or _encoded.kind_of(saved) or _gaps.is_gap(saved):
                return None
            return _types.make_named_tuple(saved, fields)

        try:
            return plain_values(items, make, self if is_new else None)
        except TierkeepError:
            return None  # The plan of that value raises it with its path.

    def entries(
        self, saved: _markers.Mapping, keys: Keys, live: Container[Any] = ()
    ) -> list[tuple[Any, Any]]:
        """The entries of a mapping, with their keys made. An entry that only other ranks saved is
        left out, unless `live` has its key or the mapping itself comes from another rank.
        """
        rows = []
        for row in saved.entries:
            mark, value = row
            if mark == _markers.SCRIPT and _gaps.is_gap(value):
                continue
            key = mark if type(mark) is str else self.hashable(mark, keys)
            if type(value) is not _markers.Foreign:
                rows.append(row if key is mark else (key, value))
            elif value.inner or key in live:
                rows.append((key, self.foreign(value, (*keys, key))))
        if len(dict(rows)) != len(rows):
            raise InvalidError(f"{place(keys)}: the checkpoint has two equal keys in this dict")
        return rows

    def foreign(self, saved: _markers.Foreign, keys: Keys) -> Any:
        """The saved value at a path that only other ranks saved."""
        self.borrowed[keys] = saved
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
                return _pickles.loads(saved.data, self.allow_pickle, self._all_pickles())
        except TierkeepError as error:
            add_note(error, f"(at {place(keys)})")
            raise
        return saved

    def _all_pickles(self) -> Iterator[bytes]:
        """A generator, because only an error needs them."""
        tree = getattr(self.found, "tree", None)
        yield from (one.data for one in _markers.find(tree, lambda v: type(v) is _markers.Pickle))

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
                arrays[key] = _jax.array(memory, saved.is_weak)
            return arrays[key]

        return make

    def make_placed(self, saved: _markers.Tensor, keys: Keys) -> Make:
        """Like `make_tensor`, on the device that `placement` chooses."""
        make = self.make_tensor(saved, keys)
        if (device := self.placement.device(saved)) is None:
            return make

        def move() -> Any:
            if id(memory := make()) not in self._moved:
                self._moved[id(memory)] = _tensors.moved(memory, device)
            return self._moved[id(memory)]

        return move

    def fresh(self, saved: _markers.Tensor, keys: Keys) -> Any:
        """New memory for a tensor. All names of a tied tensor share it."""
        name = key_of(saved, self.entry(saved, keys)[1])
        self.before_allocation(name)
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
        if current is not None and (saved.lib == "torch") == is_torch_tensor(current):
            return current
        if current is not None:
            # The two names were saved from two libraries, as a torch tensor and a numpy view of it:
            # let them share memory again.
            return (
                current.numpy()
                if is_torch_tensor(current)
                else _types.library("torch").from_numpy(current)
            )
        self.targets[key] = empty(saved.lib, dtype, shape, keys)
        if isinstance(key, str) and key in self.strides and is_torch_tensor(self.targets[key]):
            self.targets[key] = _tensors.empty_strided(self.targets[key], self.strides[key])
        if saved.name in self.requires_grad and is_torch_tensor(self.targets[key]):
            self.targets[key].requires_grad_()
        return self.targets[key]

    def entry(self, saved: _markers.Tensor, keys: Keys) -> tuple[str, tuple[int, ...]]:
        """The dtype (as safetensors names it) and the shape of a saved tensor."""
        self.matched[keys] = saved.name
        table = self.table if saved.rank is None else self.others.get(saved.rank, {})
        entry = table.get(saved.name)
        if entry is None and saved.name.endswith("#"):
            # This rank may have no box of a sharded tensor: look in the tables of other ranks too.
            others = self.others.values()
            entry = next((found[saved.name] for found in others if saved.name in found), None)
        if entry is None:
            raise InvalidError(f"{place(keys)}: the checkpoint has no tensor {saved.name}")
        return entry


def without_tensors(saved: Any, allow_pickle: Collection[str]) -> Any:
    """Makes the value of a stored tree that has no tensor, such as a part of the record."""
    no_source: Any = types.SimpleNamespace(tensors={})
    return Builder(no_source, allow_pickle).make(saved, ())()


def _refuse_subclass(saved: Any, keys: Keys) -> Any:
    raise InvalidError(
        f"{place(keys)} is a sharded tensor subclass, which only restore and tierkeep.load can "
        "read: use one of these, or select other tensors"
    )


def own(items: Sequence[Any], live: int = 0) -> Sequence[Any]:
    """`items` without those at the end that only other ranks saved, but no shorter than the live
    list, which has `live` items.
    """
    count = len(items)
    while count > live and (
        _gaps.is_gap(items[count - 1])
        or (isinstance(items[count - 1], _markers.Foreign) and not items[count - 1].inner)
    ):
        count -= 1
    return items[:count]


def _parameter(tensor: Any) -> Any:
    if not is_torch_tensor(tensor):
        return tensor
    torch = _types.torch_if_imported()
    learns = tensor.is_floating_point() or tensor.is_complex()
    return torch.nn.Parameter(tensor, requires_grad=learns)


def empty(lib: str, dtype: str, shape: Sequence[int], keys: Keys) -> Any:
    """New memory on the CPU for a tensor that was saved from the library `lib`."""
    return allocator(lib, dtype, shape, keys)()


def allocator(lib: str, dtype: str, shape: Sequence[int], keys: Keys) -> Make:
    """Returns a function that does `empty`, for many tensors of one kind."""
    torch = _types.library("torch") if lib == "torch" else None
    if torch is not None and dtype in _types.TORCH_DTYPES:
        name = _types.TORCH_DTYPES[dtype]
        if not hasattr(torch, name):
            raise UnavailableError(
                f"{place(keys)}: torch {torch.__version__} has no dtype {name}: upgrade torch"
            )
        if dtype == "F4":
            shape = (*shape[:-1], shape[-1] // 2)
        new = functools.partial(torch.empty, tuple(shape), dtype=getattr(torch, name), device="cpu")
        return lambda: _tensors.with_huge_pages(new())
    numpy = _types.library("numpy")
    if numpy is None:
        raise UnavailableError(f"{place(keys)}: to read tensors, install torch or numpy")
    if dtype in _types.NUMPY_DTYPES:
        return functools.partial(numpy.empty, tuple(shape), _types.NUMPY_DTYPES[dtype])
    more = _types.library("ml_dtypes") if dtype in _types.ML_DTYPES else None
    if more is not None:
        return functools.partial(numpy.empty, tuple(shape), getattr(more, _types.ML_DTYPES[dtype]))
    raise UnavailableError(
        f"{place(keys)}: numpy has no dtype {dtype}: install torch or ml_dtypes, or read only "
        "other tensors (include=)"
    )
