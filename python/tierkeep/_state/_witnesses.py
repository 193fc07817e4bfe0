"""`Witnesses`: proves, without a copy of the state, that its tensors are still those of a step.

torch's count of writes misses those through `.data`, which is how averaged weights are swapped in.
So this sums all bytes. An array of JAX cannot change, and only has to be the same object.

# Invariants

- `look` waits for no device, and calls no method of the state that could wait for another rank.
- A `Look` keeps no tensor alive.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

from tierkeep._state import _encoded, _jax, _tree, _types
from tierkeep._state.torch import _tensors, _word_sums
from tierkeep._state.torch._trained import local_part, model_of


class Look(NamedTuple):
    """The tensors at one moment."""

    sums: _word_sums.Sums
    arrays: list[weakref.ref[Any]]

    def is_same(self, other: Look) -> bool:
        """Waits for the devices."""
        are_same_arrays = len(self.arrays) == len(other.arrays) and all(
            ours() is theirs() for ours, theirs in zip(self.arrays, other.arrays, strict=True)
        )
        return are_same_arrays and self.sums.totals() == other.sums.totals()


class Witnesses:
    """Finds the tensors of a state's containers, modules and optimizers."""

    def __init__(self) -> None:
        #: By layer and name. After an evaluation, FSDP2 may leave a gathered copy in their place.
        self._sharded: weakref.WeakValueDictionary[tuple[int, str], Any]
        self._sharded = weakref.WeakValueDictionary()

    def look(self, state: Any) -> Look:
        """Raises `RuntimeError` if a device has no memory for the sums."""
        found: list[Any] = []
        models = []
        for live in {id(live): live for _, live in _tree.leaves(state)}.values():
            if _types.is_module(model := model_of(live)):
                models.append(model)
            elif _types.is_optimizer(live):
                found += (value for _, value in _tree.leaves(vars(live).get("state")))
            else:
                found.append(live)
        dense: list[Any] = []
        arrays: list[Any] = []
        for live in (*found, *self._weights(models)):
            if _tensors.has_bytes(live):
                dense.append(live)
            elif _jax.is_array(live):
                arrays.append(weakref.ref(live))
            else:
                dense += _dense_parts(live)
        return Look(_word_sums.Sums(dense), arrays)

    def _weights(self, layers: list[Any]) -> Iterator[Any]:
        """The parameters and stored buffers of modules, five times as fast as `parameters()`."""
        seen = set()
        for layer in layers:
            if layer is None or id(layer) in seen:
                continue
            seen.add(id(layer))
            own = vars(layer)
            layers += own["_modules"].values()
            for name, value in own["_parameters"].items():
                if hasattr(value, "_local_tensor"):
                    self._sharded[id(layer), name] = value
                yield self._sharded.get((id(layer), name), value) if self._sharded else value
            unsaved = own["_non_persistent_buffers_set"]
            yield from (value for name, value in own["_buffers"].items() if name not in unsaved)


def _dense_parts(live: Any) -> list[Any]:
    """The memory of a sharded, quantized or sparse tensor, or of any other."""
    if not _types.is_torch_tensor(live):
        return [live] if _tree.is_tensor(live) and not live.dtype.hasobject else []
    if _tensors.is_lazy(live) or (local := local_part(live)) is None:
        return []
    if not _encoded.is_composite(local):
        return [local] if _tensors.has_bytes(local) else []
    return [part for _, one in _tree.leaves(_encoded.encode(local)) for part in _dense_parts(one)]
