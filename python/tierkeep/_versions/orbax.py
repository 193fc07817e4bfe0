"""The differences between the supported releases of Orbax."""

from __future__ import annotations

import inspect

import orbax.checkpoint as ocp


def without_copies() -> dict[str, bool]:
    """The arguments with which a `NumpyHandler` does not copy arrays. Older ones always do."""
    known = inspect.signature(ocp.type_handlers.NumpyHandler).parameters
    return {"deepcopy_host_arrays": False} if "deepcopy_host_arrays" in known else {}
