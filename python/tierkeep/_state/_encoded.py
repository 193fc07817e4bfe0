"""Values that are stored as their parts, because the stored tree has no type for them.

Each is stored as a NamedTuple whose type name is `tierkeep:` and the name of a class below. These
names and their fields are a part of the storage format. A type that a checkpoint names is looked up
only in modules that the script has imported.
"""

from __future__ import annotations

import ctypes
import functools
import inspect
import random
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from tierkeep._state import _jax, _jax_dtypes, _jax_refs, _markers, _omegaconf, _subclasses, _types
from tierkeep.errors import InvalidError


class Sparse(NamedTuple):
    """A sparse tensor of torch."""

    layout: str
    shape: tuple[int, ...]
    indices: tuple[Any, ...]
    values: Any
    is_coalesced: bool

    def decode(self, like: Any) -> Any:
        torch, parts = _torch(), (*self.indices, self.values, self.shape)
        if self.layout == "sparse_coo":
            coalesced = self.is_coalesced
            return torch.sparse_coo_tensor(*parts, is_coalesced=coalesced, check_invariants=True)
        layout = vars(torch)[self.layout]
        return torch.sparse_compressed_tensor(*parts, layout=layout, check_invariants=True)


class Quantized(NamedTuple):
    """A tensor with one of torch's quantized dtypes. `axis` is None if it has only one scale."""

    values: Any
    scale: Any
    zero_point: Any
    axis: int | None

    def decode(self, like: Any) -> Any:
        if self.axis is None:
            return _torch()._make_per_tensor_quantized_tensor(*self[:3])  # noqa: SLF001
        return _torch()._make_per_channel_quantized_tensor(*self)  # noqa: SLF001


class Subclass(NamedTuple):
    """A tensor subclass with `__tensor_flatten__`, such as those of torchao."""

    type_name: str
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    tensors: dict[str, Any]
    context: Any

    def decode(self, like: Any) -> Any:
        cls, size = subclass_named(self.type_name, like), _torch().Size(self.shape)
        return cls.__tensor_unflatten__(self.tensors, self.context, size, self.stride)


class ShardedSubclass(NamedTuple):
    """A sharded tensor whose shards on this rank are subclasses with several parts."""

    #: The path at which it was saved, by which the shards of other ranks are found.
    name: str
    shape: tuple[int, ...]
    dtype: Any
    #: By `shard_key`.
    shards: dict[str, Any]


def shard_key(offset: tuple[int, ...]) -> str:
    """The key of the shard that begins at `offset`, as in `at_64_0`."""
    return "_".join(["at", *map(str, offset)])


def shard_offset(key: str) -> tuple[int, ...]:
    """The reverse of `shard_key`."""
    return tuple(map(int, key.split("_")[1:]))


class Key(NamedTuple):
    """Typed PRNG keys of JAX."""

    impl: str
    data: Any

    def decode(self, like: Any) -> Any:
        jax = _jax.if_imported()
        return self.data if jax is None else jax.random.wrap_key_data(self.data, impl=self.impl)


class Widened(NamedTuple):
    """An array of JAX with a dtype such as int4. `values` has the same numbers in a wider dtype."""

    dtype: str
    values: Any

    def decode(self, like: Any) -> Any:
        dtype = _jax_dtypes.named(self.dtype)
        can_convert = dtype is not None and hasattr(self.values, "astype")
        return self.values.astype(dtype) if can_convert else self.values


class Code(NamedTuple):
    """A function or a type in a node of a pytree. A restore keeps the script's."""

    name: str

    def decode(self, like: Any) -> Any:
        return like if is_code(like) else self.name


class State(NamedTuple):
    """An object with `get_state` and `set_state`, or a random number generator."""

    type_name: str
    state: Any

    def decode(self, like: Any) -> Any:
        """A new generator. For other objects, only the state: creating them would run code."""
        made: Any = None
        if self.type_name == "random:Random":
            made = random.Random()
        elif self.type_name == "numpy.random.mtrand:RandomState":
            made = _types.library("numpy").random.RandomState()
        elif self.type_name == "numpy.random._generator:Generator":
            is_default = self.state["bit_generator"] == "PCG64"
            made = _types.library("numpy").random.default_rng() if is_default else None
        elif self.type_name == "torch._C:Generator" and (torch := _types.library("torch")):
            made = torch.Generator() if len(self.state) == len(torch.get_rng_state()) else None
        if (found := accessors(made)) is None:
            return self.state
        found.load_state_dict(self.state)
        return made


class Array(NamedTuple):
    """A tensor or an array in the record of a checkpoint (`python/src/tree/record.rs`)."""

    lib: str
    dtype: str
    shape: tuple[int, ...]
    #: Bytes. For a save, a large array has a view of its memory here.
    data: Any

    def decode(self, like: Any) -> Any:
        data = bytearray(self.data)
        if self.lib == "numpy":
            return _types.library("numpy").frombuffer(data, self.dtype).reshape(self.shape)
        torch = _torch()
        dtype = vars(torch)[self.dtype]  # `getattr` may import a module.
        if not data:
            return torch.empty(self.shape, dtype=dtype, device="cpu")
        return torch.frombuffer(data, dtype=dtype).reshape(self.shape).clone()


def array_of(value: Any) -> Array | None:
    """None unless `value` is a dense tensor of torch, or a numpy array of numbers or strings."""
    if is_dense_tensor(value):
        flat = value.detach().cpu().resolve_conj().contiguous().reshape(-1)
        is_small = flat.nbytes < _VIEWED_BYTES_MIN
        data = bytes_of(flat) if is_small else flat.view(_torch().uint8)
        return Array("torch", str(value.dtype).removeprefix("torch."), tuple(value.shape), data)
    if is_plain_array(value):
        is_small = value.nbytes < _VIEWED_BYTES_MIN
        data = value.tobytes() if is_small else value.ravel().view("uint8")
        return Array("numpy", value.dtype.str, value.shape, data)
    return None


def is_dense_tensor(value: Any) -> bool:
    """Whether `value` is a tensor of torch whose elements are all in memory."""
    if type(value) not in _types.plain_tensor_types():
        return False
    return value.layout == sys.modules["torch"].strided and not (value.is_nested or value.is_meta)


def is_plain_array(value: Any) -> bool:
    """Whether `value` is an array or a scalar of numpy that contains no objects."""
    numpy = sys.modules.get("numpy")
    is_array = numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic))
    return is_array and value.dtype.kind in "biufcSU"


def bytes_of(tensor: Any) -> bytes:
    """The content of an array, or of a dense tensor. The latter needs no numpy."""
    if not _types.is_torch_tensor(tensor):
        return bytes(tensor.tobytes())
    dense = tensor.detach().cpu().contiguous()
    return bytes((ctypes.c_char * dense.nbytes).from_address(dense.data_ptr()))


#: A smaller array is copied into bytes, which can stay in the manifest.
_VIEWED_BYTES_MIN = 1 << 18

_KINDS: dict[str, Any] = {}
for _kind in (Sparse, Quantized, Subclass, ShardedSubclass, Key, Widened, Code, State, Array):
    _kind.__module__ = "tierkeep"
    _KINDS[_types.name_of(_kind)] = _kind

#: The kinds that stand for a tensor.
TENSORS = (Sparse, Quantized, Subclass, ShardedSubclass, Key, Widened)


def kind_of(saved: Any) -> Any:
    """The class above that a marker stands for; None for any other saved value."""
    return _KINDS.get(saved.type_name) if type(saved) is _markers.NamedTuple else None


def encode(value: Any, in_node: bool = False) -> Any:
    """The parts to store for `value`; None if it is none of these kinds. `in_node`: the value is
    inside a registered node of a pytree.
    """
    if _jax.is_key(value):
        return Key(_jax.key_impl(value), _jax.key_data(value))
    if _jax_refs.is_ref(value):
        return _jax_refs.current(value)
    if _jax.is_narrow(value) and hasattr(value, "astype"):  # An abstract array has no values.
        return Widened(value.dtype.name, value.astype(_jax_dtypes.stored(value.dtype)))
    if _omegaconf.is_config(value):
        return _omegaconf.plain(value)
    if is_composite(value):
        return _of_tensor(value)
    if (found := accessors(value)) is not None:
        return State(_types.name_of(type(value)), found.state_dict())
    if in_node and is_code(value):
        return Code(getattr(value, "__name__", type(value).__name__))
    return None


def is_composite(value: Any) -> bool:
    """Whether `value` is a tensor of torch that consists of other tensors, and is not sharded."""
    torch = _types.torch_if_imported()
    if torch is None or not isinstance(value, torch.Tensor) or value.is_nested:
        return False
    if hasattr(value, "__tensor_flatten__"):
        return not hasattr(value, "__create_chunk_list__")
    quantized = (torch.qint8, torch.quint8, torch.qint32)
    return "sparse" in str(value.layout) or value.dtype in quantized


def _of_tensor(tensor: Any) -> Any:
    shape, layout = tuple(tensor.shape), str(tensor.layout).removeprefix("torch.")
    if hasattr(tensor, "__tensor_flatten__"):
        parts, context = _subclasses.flattened(tensor)
        return Subclass(_types.name_of(type(tensor)), shape, tensor.stride(), parts, context)
    tensor = tensor.detach()
    if tensor.is_quantized:
        if "per_tensor" in str(tensor.qscheme()):
            return Quantized(tensor.int_repr(), tensor.q_scale(), tensor.q_zero_point(), None)
        scales = tensor.q_per_channel_scales(), tensor.q_per_channel_zero_points()
        return Quantized(tensor.int_repr(), *scales, tensor.q_per_channel_axis())
    if layout == "sparse_coo":
        # Not coalesced first, because that would change the order of later additions.
        rows, values = tensor._indices(), tensor._values()  # noqa: SLF001
        return Sparse(layout, shape, (rows,), values, tensor.is_coalesced())
    if layout in ("sparse_csr", "sparse_bsr"):
        indices = tensor.crow_indices(), tensor.col_indices()
    else:
        indices = tensor.ccol_indices(), tensor.row_indices()
    return Sparse(layout, shape, indices, tensor.values(), True)


def subclass_named(type_name: str, like: Any) -> Any:
    """The tensor subclass that a checkpoint names."""
    cls = _types.find_type(type_name, like)
    if cls is None or not issubclass(cls, _torch().Tensor):
        raise InvalidError(
            f"the checkpoint has a tensor of the class {type_name}, which this process does not "
            f"have: import {type_name.partition(':')[0]} first"
        )
    return cls


def is_code(value: Any) -> bool:
    """Whether `value` is a function, a type or a dtype."""
    module = type(value).__module__
    if isinstance(value, functools.partial) and (jax := _jax.if_imported()):
        return not any(map(_jax.is_array, jax.tree.leaves((value.args, value.keywords))))
    return (
        inspect.isroutine(value)
        or isinstance(value, type)
        # A placeholder, such as that of `eqx.nn.Shared`.
        or (module.startswith("equinox.") and getattr(value, "__dict__", None) == {})
        or module == "numpy.dtypes"
        or (callable(value) and module.startswith(("jax.", "jaxlib.", "numpy")))
    )


class Accessors(NamedTuple):
    """The functions that get and set the state of an object, under their usual names."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], Any]


def accessors(value: Any) -> Accessors | None:
    """The accessors of an object that is stored as `State`; None for any other value."""
    if isinstance(value, type) or inspect.ismodule(value):
        return None
    if hasattr(type(value), "get_state") and hasattr(type(value), "set_state"):
        return Accessors(value.get_state, value.set_state)
    if isinstance(value, random.Random):
        return Accessors(value.getstate, value.setstate)
    if _types.name_of(type(value)) == "numpy.random._generator:Generator":
        bits = value.bit_generator

        def spawned() -> int:
            return getattr(bits.seed_seq, "n_children_spawned", 0)

        def load(state: dict[str, Any]) -> None:
            bits.state = state
            if state["spawned"] > spawned():
                bits.seed_seq.spawn(state["spawned"] - spawned())

        return Accessors(lambda: {**bits.state, "spawned": spawned()}, load)
    return None


def _torch() -> Any:
    if (torch := _types.library("torch")) is None:
        raise InvalidError("the checkpoint has a sparse or quantized tensor here: install torch")
    return torch
