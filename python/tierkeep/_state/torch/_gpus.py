"""Finds the GPUs that hold a state."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from tierkeep._state import _tree, _types
from tierkeep.errors import InvalidError


def gpus_of(state: Any) -> set[int]:
    """The CUDA devices of the tensors and modules in `state`. Does not initialise CUDA."""
    torch = _types.torch_if_imported()
    if torch is not None and torch.cuda.is_initialized():
        with contextlib.suppress(InvalidError):  # The save reports an invalid state.
            return set(_gpus(torch, state))
    return set()


def _gpus(torch: Any, state: Any) -> Iterator[int]:
    for _, leaf in _tree.leaves(state):
        for tensor in leaf.parameters() if isinstance(leaf, torch.nn.Module) else [leaf]:
            if isinstance(tensor, torch.Tensor) and tensor.device.type == "cuda":
                yield tensor.device.index
