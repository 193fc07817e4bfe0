"""What differs between releases of JAX, and what JAX has no public function for.

Call these only if the script has imported jax.
"""

from __future__ import annotations

import sys
from typing import Any


def on_device(device: Any, memory_kind: str | None = None) -> Any:
    """The sharding of an array on one device."""
    module = sys.modules["jax"].sharding
    make = getattr(module, "make_single_device_sharding", None) or module.SingleDeviceSharding
    return make(device, memory_kind=memory_kind)


def on_current_mesh(sharding: Any) -> Any:
    """`sharding` on the mesh of `set_mesh`; None if no mesh is set."""
    module = sys.modules["jax"].sharding
    get_mesh = getattr(module, "get_mesh", None) or sys.modules["jax._src.mesh"].get_concrete_mesh
    if (mesh := get_mesh()) is None or mesh.empty:
        return None
    return module.NamedSharding(mesh, sharding.spec, memory_kind=sharding.memory_kind)


def weak(strong: Any) -> Any:
    """The same array with a weak type, such as JAX gives to the numbers of Python."""
    convert = sys.modules["jax._src.lax.lax"]._convert_element_type  # noqa: SLF001
    return convert(strong, strong.dtype, weak_type=True)


def layout_of(array: Any) -> Any:
    """The order of the elements in device memory. None if an abstract array does not set it."""
    found: Any = getattr(array, "format", None) or getattr(array, "layout", None)
    return found.layout if hasattr(found, "layout") else getattr(found, "device_local_layout", None)


def with_layout(array: Any, layout: Any) -> Any:
    """`array` with a result of `layout_of`. It is copied only if it has another layout."""
    if layout is None or layout_of(array) in (layout, None):
        return array
    format_class = type(getattr(array, "format", None) or array.layout)
    return sys.modules["jax"].device_put(array, format_class(layout, array.sharding))


def alias_of_ref(ref: Any) -> Any:
    """An array that shares the memory of `ref`; None if there is no way to get one. The public
    `ref[...]` copies, which would need room for the state a second time on the devices.
    """
    buffer: Any = getattr(getattr(ref, "_refs", None), "_buf", None)
    if (shards := getattr(buffer, "_arrays", None)) is None:
        return None
    make = sys.modules["jax"].make_array_from_single_device_arrays
    return make(buffer.shape, buffer.sharding, list(shards), dtype=buffer.dtype)
