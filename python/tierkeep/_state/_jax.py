"""Arrays and pytrees of JAX.

This module never imports jax: a script that has such an array has imported it.

JAX arrays are immutable. So a save takes a view of an array's memory, and the runtime does not
reuse this memory while the view lives. If the script donates the array to a function, the
function gets a copy (XLA drops the donation). So the copy of the state may run in the
background, and nobody has to wait for it. A donation on an accelerator cannot be delayed in this
way, so those arrays are copied into the slot before `save` returns (`_device/jax.py`). If several
processes hold such an array, only the one that stores it fetches it, so nobody compares the copies.
"""

from __future__ import annotations

import collections
import contextlib
import contextvars
import functools
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from tierkeep._base.settings._versions import module_if_has
from tierkeep._device import jax as transfers
from tierkeep._state import _jax_compat, _jax_dtypes, _jax_refs, _nnx, _types
from tierkeep._state._sharded import Box, Sharded
from tierkeep.errors import InvalidError

Offset = tuple[int, ...]

# A restore never deletes smaller arrays. Counters and keys often have other users.
_FREED_BYTES_MIN = 16 << 10

_ALIGNMENT = 64
_ALIGNED_BYTES_MIN = 4 << 20

_after_training: contextvars.ContextVar[Callable[[], None]] = contextvars.ContextVar("callback")


def if_imported() -> Any:
    """jax, if the script has imported it."""
    return module_if_has("jax", "Array", "ShapeDtypeStruct", "tree_util")


def is_array(value: Any) -> bool:
    """Whether `value` is an array of JAX, a mutable one, or the abstract form of one."""
    if (jax := if_imported()) is None:
        return False
    return isinstance(value, jax.Array | jax.ShapeDtypeStruct) or _jax_refs.is_ref(value)


def is_key(value: Any) -> bool:
    """Whether `value` is an array of typed random keys."""
    jax = if_imported()
    return is_array(value) and bool(jax.dtypes.issubdtype(value.dtype, jax.dtypes.prng_key))


def is_narrow(value: Any) -> bool:
    """Whether `value` is an array that is stored in a wider dtype, such as one of int4."""
    return is_array(value) and _jax_dtypes.is_narrow(value.dtype)


def has_accelerator() -> bool:
    """Whether JAX's default devices have memory of their own."""
    return bool(if_imported().default_backend() != "cpu")


@contextlib.contextmanager
def after_training(callback: Callable[[], None]) -> Iterator[None]:
    """In this block, `look` waits for an array that is still being computed, and calls back."""
    token = _after_training.set(callback)
    try:
        yield
    finally:
        _after_training.reset(token)


def look(array: Any, sizes_only: bool = False, defers: bool = False) -> Any:
    """What this process holds of an array. This is a numpy array if the process holds all of it and
    no other process holds any; else `Sharded`. None for typed keys and narrow dtypes (`_encoded`).
    A `Shard` replaces each numpy array with `sizes_only`, and on an accelerator with `defers`.

    Raises:
        InvalidError: the array has no values (it is traced, or was donated).
    """
    jax = if_imported()
    if isinstance(array, jax.core.Tracer):
        raise InvalidError("a traced array has no values yet: save outside of jit")
    if array.is_deleted():
        raise InvalidError("its memory was donated to a function: save before that call")
    if is_key(array) or is_narrow(array):
        return None
    if (callback := _after_training.get(None)) and not array.is_ready():
        array.block_until_ready()
        callback()
    is_unsharded, ranks, holders = _layout(array.sharding, tuple(array.shape))
    shards = {_offset(shard.index): shard for shard in array.addressable_shards}
    local = transfers.to_host
    if sizes_only or (defers and not transfers.is_on_cpu(array)):
        local = functools.partial(transfers.Shard, device=None if sizes_only else "jax")
    if is_unsharded and len(ranks) == 1:
        return local(next(iter(shards.values())).data)
    boxes = [
        Box(offset, local(shard.data), holders[offset])
        for offset, shard in sorted(shards.items())
        if shard.data.size > 0
    ]
    return Sharded(tuple(array.shape), tuple(boxes), ranks, None)


@functools.lru_cache(maxsize=1 << 14)
def _layout(
    sharding: Any, shape: tuple[int, ...]
) -> tuple[bool, tuple[int, ...], dict[Offset, tuple[int, ...]]]:
    """(whether each box is the whole array, processes that hold some of it, holders
    of each box).
    """
    holders: dict[Offset, set[int]] = {}
    is_unsharded = True
    for device, index in sharding.devices_indices_map(shape).items():
        holders.setdefault(_offset(index), set()).add(device.process_index)
        is_unsharded = is_unsharded and _size(index, shape) == shape
    ranks = sorted(set().union(*holders.values()))
    return is_unsharded, tuple(ranks), {at: tuple(sorted(who)) for at, who in holders.items()}


def shards_at(array: Any, offset: Offset) -> list[Any]:
    """What this process's devices hold of the box of `array` that begins at `offset`."""
    return [shard.data for shard in array.addressable_shards if _offset(shard.index) == offset]


def _offset(index: tuple[slice, ...]) -> Offset:
    return tuple(part.start or 0 for part in index)


def _size(index: tuple[slice, ...], shape: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(len(range(*part.indices(size))) for part, size in zip(index, shape, strict=True))


# -- restoring -------------------------------------------------------------------------------


def targets(live: Any, is_weak: bool = False) -> tuple[dict[Offset, Any], Callable[[], Any]]:
    """Memory for the boxes that this process holds of an array like `live` (which may be abstract),
    by offset, and a function that makes the array and releases this memory. Call it only once.
    """
    jax = if_imported()
    shape, dtype = tuple(live.shape), live.dtype
    sharding, default = live.sharding, _jax_compat.on_device(jax.local_devices()[0])
    if isinstance(getattr(sharding, "mesh", None), jax.sharding.AbstractMesh):  # From `eval_shape`.
        if sharding.mesh.empty:
            sharding = None
        elif (sharding := _jax_compat.on_current_mesh(sharding)) is None:
            raise InvalidError(
                "an abstract array has no devices: restore inside jax.set_mesh(mesh)"
            )
    sharding = sharding or default
    # An array that is not committed to its device can be used together with arrays on any mesh.
    is_free = sharding == default and not getattr(live, "committed", False)
    if not is_free and _would_truncate(dtype):
        raise InvalidError(f"JAX would truncate an array of {dtype}: turn on jax_enable_x64")
    boxes: dict[Offset, Any] = {}
    devices = []
    for device, index in sharding.addressable_devices_indices_map(shape).items():
        offset = _offset(index)
        if offset not in boxes:
            boxes[offset] = _aligned(_size(index, shape), _jax_dtypes.stored(dtype))
        devices.append((device, offset))

    layout = _jax_compat.layout_of(live)  # `live` may be deleted before `make` is called.

    def make() -> Any:
        boxes.update({offset: box.astype(dtype, copy=False) for offset, box in boxes.items()})
        if is_free:
            return _jax_compat.with_layout(array(boxes.pop((0,) * len(shape)), is_weak), layout)
        on = functools.partial(_jax_compat.on_device, memory_kind=sharding.memory_kind)
        parts = [jax.device_put(boxes[offset], on(device)) for device, offset in devices]
        boxes.clear()
        made = jax.make_array_from_single_device_arrays(shape, sharding, parts)
        return _jax_compat.with_layout(_jax_compat.weak(made) if is_weak else made, layout)

    return boxes, make


def _aligned(shape: tuple[int, ...], dtype: Any) -> Any:
    """An empty numpy array. If it is large, a CPU device can take it over without a copy."""
    numpy = sys.modules["numpy"]
    size = math.prod(shape) * dtype.itemsize
    if size < _ALIGNED_BYTES_MIN:
        return numpy.empty(shape, dtype)
    memory = numpy.empty(size + _ALIGNMENT, numpy.uint8)
    start = -memory.ctypes.data % _ALIGNMENT
    return memory[start : start + size].view(dtype).reshape(shape)


def has_room_for(arrays: Sequence[Any]) -> bool:
    """Whether the devices can also hold new arrays like these. True if they do not report it."""
    needed: collections.Counter[Any] = collections.Counter()
    for one in filter(transfers.is_in_device_memory, arrays):
        size = math.prod(one.sharding.shard_shape(one.shape)) * one.dtype.itemsize
        needed.update(dict.fromkeys(one.sharding.addressable_devices, size))
    return all(size <= _free_bytes(device) for device, size in needed.items())


def _free_bytes(device: Any) -> float:
    stats = device.memory_stats() or {}
    return float(stats.get("bytes_limit") or math.inf) - int(stats.get("bytes_in_use", 0))


def is_worth_freeing(array: Any) -> bool:
    """Whether deleting `array` makes room on its devices."""
    return (
        transfers.is_in_device_memory(array)
        and array.nbytes >= _FREED_BYTES_MIN
        and not is_deleted(array)
    )


def buffers(value: Any) -> set[Any]:
    """Identifies the memory of an array. Two arrays may share it, as after `jax.device_put`."""
    if not transfers.is_in_device_memory(value) or is_deleted(value):
        return set()
    try:
        return {(it.device, it.data.unsafe_buffer_pointer()) for it in value.addressable_shards}
    except RuntimeError:  # Not every backend has addresses.
        return {id(value)}


def is_deleted(value: Any) -> bool:
    """Whether `value` is an array of JAX whose memory was freed."""
    return is_array(value) and isinstance(value, if_imported().Array) and bool(value.is_deleted())


def array(memory: Any, is_weak: bool = False) -> Any:
    """An uncommitted array with the values in `memory`, which nobody may change after this.
    It stays an array of numpy if JAX would truncate it.
    """
    if _would_truncate(memory.dtype):
        return memory
    made = if_imported().device_put(memory)
    return _jax_compat.weak(made) if is_weak else made


def abstract(like: Any, dtype: str, shape: tuple[int, ...]) -> Any:
    """An abstract array with the sharding of `like`. `dtype` is a name of safetensors."""
    jax, name = if_imported(), {**_types.NUMPY_DTYPES, **_types.ML_DTYPES}[dtype]
    return jax.ShapeDtypeStruct(shape, jax.numpy.dtype(name), sharding=like.sharding)


def as_stored(like: Any) -> Any:
    """An abstract array with the shape of `like`, and the dtype in which that is stored."""
    return if_imported().ShapeDtypeStruct(like.shape, _jax_dtypes.stored(like.dtype))


def _would_truncate(dtype: Any) -> bool:
    return bool(if_imported().dtypes.canonicalize_dtype(dtype) != dtype)


# -- trees -----------------------------------------------------------------------------------


def is_node(value: Any) -> bool:
    """Whether `value` is a node of a pytree, and not a leaf."""
    jax = if_imported()
    return jax is not None and (not jax.tree_util.all_leaves([value]) or _nnx.is_variable(value))


def children(node: Any) -> list[tuple[Any, Any]] | None:
    """The (key, child) pairs of a pytree node; None if `node` is a leaf."""
    if not is_node(node):
        return None
    flat, _ = if_imported().tree_util.tree_flatten_with_path(node, is_leaf=lambda x: x is not node)
    if flat and not flat[0][0]:  # For JAX, an NNX variable with `hijax=True` is a leaf.
        return _nnx.children_of_variable(node)
    return [(path_key(path[0]), child) for path, child in flat]


def key_impl(key: Any) -> str:
    """The name of the generator of a typed key, which may be abstract."""
    jax = if_imported()
    if not isinstance(key, jax.ShapeDtypeStruct):
        return str(jax.random.key_impl(_jax_refs.current(key)))
    names = []
    jax.eval_shape(lambda traced: names.append(key_impl(traced)), key)
    return names[0]


def key_data(key: Any) -> Any:
    """The integers of a typed key, which may be abstract."""
    jax = if_imported()
    if not isinstance(key, jax.ShapeDtypeStruct):
        return jax.random.key_data(_jax_refs.current(key))
    data = jax.eval_shape(jax.random.key_data, key)
    return jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=key.sharding)


def node_of(rows: dict[Any, Any]) -> Any:
    """A registered node with these children. It is stored as any other node with them."""
    return _node_class()(rows)


@functools.cache
def _node_class() -> Any:
    trees = if_imported().tree_util
    cls = type("Node", (dict,), {})
    trees.register_pytree_with_keys(
        cls,
        lambda node: ([(trees.DictKey(key), child) for key, child in node.items()], tuple(node)),
        lambda keys, values: cls(zip(keys, values, strict=True)),
    )
    return cls


def are_equal(one: Any, other: Any) -> bool:
    """Whether two trees have the same values."""
    jax = if_imported()
    sides = [
        [key_data(x) if is_key(x) else _jax_refs.current(x) for x in jax.tree.leaves(tree)]
        for tree in (one, other)
    ]
    return len(sides[0]) == len(sides[1]) and all(
        jax.numpy.array_equal(a, b, equal_nan=True) if hasattr(a, "shape") else a == b
        for a, b in zip(*sides, strict=True)
    )


def rebuilt(node: Any, values: list[Any]) -> Any:
    """A copy of `node` with these children."""
    jax = if_imported()
    treedef = jax.tree_util.tree_structure(node, is_leaf=lambda x: x is not node)
    return jax.tree_util.tree_unflatten(treedef, values)


def path_key(entry: Any) -> Any:
    """The key in a state for an entry of a path of JAX."""
    for name in ("key", "name", "idx"):
        if hasattr(entry, name):
            key = getattr(entry, name)
            return key if isinstance(key, str | int) else str(key)
    return str(entry)
