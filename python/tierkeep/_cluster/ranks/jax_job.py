"""What `jax.distributed` knows about this process."""

from __future__ import annotations

import sys

from tierkeep._base.settings._versions import module_if_has


def processes() -> tuple[int, int] | None:
    """(number of this process, number of processes) if jax.distributed is
    initialised; else None.
    """
    jax = module_if_has("jax", "process_index", "process_count")
    if jax is None or not _is_distributed():
        return None
    return jax.process_index(), jax.process_count()


def slice_index() -> int | None:
    """The slice of this process's devices, if jax.distributed is initialised and they have one."""
    if processes() is None:
        return None
    index: int | None = getattr(sys.modules["jax"].local_devices()[0], "slice_index", None)
    return index


def _is_distributed() -> bool:
    """Whether `jax.distributed` is initialised. JAX 0.4 has no function for that."""
    if is_initialized := getattr(sys.modules.get("jax.distributed"), "is_initialized", None):
        return bool(is_initialized())
    state = getattr(sys.modules.get("jax._src.distributed"), "global_state", None)
    return getattr(state, "client", None) is not None
