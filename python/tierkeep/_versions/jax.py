"""The differences between the supported releases of JAX. The caller has imported it."""

from __future__ import annotations

import sys
from typing import Any


def on_current_mesh(sharding: Any) -> Any:
    """`sharding` on the mesh of `set_mesh`; None if no mesh is set."""
    module = sys.modules["jax"].sharding
    get_mesh = getattr(module, "get_mesh", None) or sys.modules["jax._src.mesh"].get_concrete_mesh
    if (mesh := get_mesh()) is None or mesh.empty:
        return None
    return module.NamedSharding(mesh, sharding.spec, memory_kind=sharding.memory_kind)


def is_distributed() -> bool:
    """Whether `jax.distributed` is initialised. JAX 0.4 has no function for that."""
    if is_initialized := getattr(sys.modules.get("jax.distributed"), "is_initialized", None):
        return bool(is_initialized())
    state = getattr(sys.modules.get("jax._src.distributed"), "global_state", None)
    return getattr(state, "client", None) is not None
