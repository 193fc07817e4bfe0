"""Prepares the functions that tierkeep registers with PyTorch."""

from __future__ import annotations

import sys
from collections.abc import Callable


def uncompiled(hook: Callable[..., None]) -> Callable[..., None]:
    """`hook`, which runs as it is written even if the optimizer's step is compiled."""
    dynamo = sys.modules.get("torch._dynamo")  # Each optimizer of PyTorch imports it.
    return hook if dynamo is None else dynamo.disable(hook)
