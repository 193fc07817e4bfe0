"""Restores inside `torch.inference_mode`, where a script may evaluate before it trains."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

from tierkeep._state import _tree, _types

P = ParamSpec("P")
R = TypeVar("R")


def outside_inference_mode(call: Callable[P, R]) -> Callable[P, R]:
    """Makes a method that gets a state create normal tensors, also inside `torch.inference_mode`:
    an optimizer cannot step with tensors that were created there. A model that was created there
    can only be filled there.
    """

    @functools.wraps(call)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        torch = _types.torch_if_imported()
        if torch is None or not torch.is_inference_mode_enabled():
            return call(*args, **kwargs)
        states = [kwargs.get("state"), *args]
        if any(param.is_inference() for state in states for param in _parameters(state)):
            return call(*args, **kwargs)
        with torch.inference_mode(False):
            return call(*args, **kwargs)

    return run


def _parameters(state: Any) -> Iterator[Any]:
    """The parameters of the modules in the containers of `state`."""
    for _, live in _tree.leaves(state, tensors=False):
        if _types.is_module(live):
            yield from live.parameters()
