"""The differences between the supported releases of PyTorch."""

from __future__ import annotations

import importlib
from typing import Any

import torch
from torch.distributed import _state_dict_utils
from torch.distributed.checkpoint import filesystem, staging

#: The version of DCP's metadata, if this torch has version numbers.
DCP_VERSION: str | None = getattr(filesystem, "CURRENT_DCP_VERSION", None)

#: The result of a module's `load_state_dict`.
IncompatibleKeys = torch.nn.modules.module._IncompatibleKeys


def fsspec_storage() -> Any:
    """The module with `FsspecWriter` and `FsspecReader`, which is private before 2.15."""
    try:
        return importlib.import_module("torch.distributed.checkpoint.fsspec_filesystem")
    except ImportError:
        return importlib.import_module("torch.distributed.checkpoint._fsspec_filesystem")


def planned_bytes(item: Any) -> int:
    """The size of a `WriteItem` that is not a tensor. Older planners do not record it."""
    data = getattr(item, "bytes_io_data", None)
    return 0 if data is None else int(data.nbytes)


def before_staging(state: dict[str, Any]) -> dict[str, Any]:
    """The state to give to `BlockingAsyncStager`. That of 2.6 does not copy tensors that are on the
    CPU already, so training would change them while they are saved.
    """
    if not hasattr(staging, "_offload_state_dict_to_cpu"):
        return state

    def copied(tensor: torch.Tensor, *_: Any) -> torch.Tensor:
        return tensor.detach().clone() if tensor.device.type == "cpu" else tensor

    walk = _state_dict_utils._iterate_state_dict
    return walk(state, copied, copied, copied, type_check=False)
