"""Copies that torch makes for any device, while the caller waits."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from tierkeep._device.plan import Copy


def download(copies: Iterable[Copy], slot: Any) -> None:
    """Copies each tensor to its place in `slot`, a tensor of bytes."""
    with sys.modules["torch"].no_grad():
        for tensor, offset, size, _ in copies:
            slot[offset : offset + size].view(tensor.dtype).view(tensor.shape).copy_(tensor)
