"""`Backup`: the old contents of the tensors and containers that a restore overwrites.

An object that loads after the weights may still refuse its state. The backup undoes the restore.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

from tierkeep._state import _jax_refs, _tree
from tierkeep._state.torch import _tensors
from tierkeep._state.torch._copies import copied


class Backup:
    """Planning registers containers, which costs little. Only `take` copies anything."""

    def __init__(self) -> None:
        self._containers: list[Any] = []
        self._undo: list[Callable[[], Any]] = []

    def add_container(self, live: Any) -> None:
        """Registers a dict, list, deque or set that the restore changes in place."""
        self._containers.append(live)

    def add_undo(self, undo: Callable[[], Any]) -> None:
        """Registers a function that undoes another kind of change."""
        self._undo.append(undo)

    def assign(self, live: Any, name: str, value: Any) -> None:
        """Sets an attribute, also of a frozen dataclass, and registers how to undo that."""
        if hasattr(live, name):
            self.add_undo(functools.partial(object.__setattr__, live, name, getattr(live, name)))
        object.__setattr__(live, name, value)

    def take(self, tensors: Iterable[Any]) -> None:
        """Copies `tensors` to host memory, and makes shallow copies of the containers."""
        for live in self._containers:
            old = dict(live) if isinstance(live, dict) else list(live)
            self.add_undo(functools.partial(_tree.refill, live, old))
        for live in tensors:
            if _jax_refs.is_ref(live):
                self.add_undo(functools.partial(copied, copied(live), back=True))
                continue
            copy = _tensors.like(live)
            _tensors.copy(copy, live)
            self.add_undo(functools.partial(_tensors.copy, live, copy))

    def put_back(self) -> None:
        """Gives everything its old contents again. Call it only after `take`."""
        while self._undo:
            self._undo.pop()()

    def clear(self) -> None:
        """Frees the copies."""
        self._containers, self._undo = [], []
