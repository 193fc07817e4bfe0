"""`Witnesses`: shows, without a copy of the state, whether its weights have changed since a step.

torch counts the writes to each tensor. It misses those through `.data`, which is how averaged
weights are swapped in, so a few values are compared too.

# Invariants

- `look` waits for no device, and its cost does not depend on the size of the tensors.
- Nothing here keeps a tensor alive.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

from tierkeep._state import _encoded, _tree, _types
from tierkeep._state._paths import Keys
from tierkeep._state.torch import _tensors
from tierkeep._state.torch._trained import model_of

T = TypeVar("T")

#: How many tensors outside modules are watched.
_LOOSE_MAX = 16
#: From how many tensors values are taken, and how many from each.
_SAMPLED, _VALUES = 3, 16


class Look(NamedTuple):
    """The weights at one moment."""

    versions: list[int | None]
    samples: list[Any]

    def is_same(self, other: Look) -> bool:
        """Waits for the device."""
        return self.versions == other.versions and self._bytes() == other._bytes()

    def _bytes(self) -> list[bytes]:
        return [
            one if isinstance(one, bytes) else _encoded.bytes_of(one.cpu()) for one in self.samples
        ]


class Witnesses:
    """The tensors of a state's modules, and some of its other tensors."""

    def __init__(self, state: Any) -> None:
        self._weights: list[weakref.ref[Any]] = []
        loose: list[Keys] = []
        for keys, live in _tree.leaves(state):
            if _types.is_module(model := model_of(live)):
                self._weights += map(weakref.ref, (*model.parameters(), *model.buffers()))
            elif _tree.is_tensor(live):
                loose.append(keys)
        #: By path, because a script may build its state anew for each step.
        self._loose = _spread(loose, _LOOSE_MAX)

    def look(self, state: Any) -> Look:
        tensors = [one() for one in self._weights]
        tensors += (_tree.at(state, keys) for keys in self._loose)
        versions = [_tensors.version(one) if hasattr(one, "detach") else None for one in tensors]
        return Look(versions, [_sample(one) for one in _spread(tensors, _SAMPLED)])


def _spread(items: Sequence[T], count: int) -> Sequence[T]:
    """At most `count` items, from the first to the last."""
    if len(items) <= count:
        return items
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def _sample(live: Any) -> Any:
    """A copy of the first values. Empty for an array of JAX, which cannot change."""
    if hasattr(live, "flat"):
        return live.flat[:_VALUES].tobytes()
    local = getattr(live, "_local_tensor", live)
    if not _tensors.is_dense(local) or local.is_meta or local.is_quantized or local.is_nested:
        return b""
    if 0 in local.stride() or _tensors.lacks_storage(local):
        return b""
    return local.detach().as_strided((min(local.numel(), _VALUES),), (1,)).clone()
