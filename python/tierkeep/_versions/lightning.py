"""The differences between the supported releases of Lightning."""

from __future__ import annotations

import inspect
from typing import Any

from tierkeep._versions import require


def load_options(package: str, io: Any, weights_only: bool | None) -> dict[str, Any]:
    """The arguments for `TorchCheckpointIO.load_checkpoint`. Older releases unpickle anything."""
    if "weights_only" in inspect.signature(io.load_checkpoint).parameters:
        return {"weights_only": weights_only}
    if weights_only:
        require(package, "2.6", "weights_only=True")
    return {}
