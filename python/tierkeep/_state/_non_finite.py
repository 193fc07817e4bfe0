"""Looks for NaN and infinity in a live state, without copying it."""

from __future__ import annotations

import contextlib
import math
import sys
from typing import Any

from tierkeep._state import _jax, _jax_refs, _sharded, _subclasses, _tree, _types


def may_be_in(state: Any) -> bool:
    """Whether this rank's part of a tensor has such a value. It calls no collective. The answer
    comes from sums, so it is also True if one of those overflows.
    """
    sums = []
    for _, leaf in _tree.leaves(state):
        # Some types have no sum, such as 8-bit floats, and each library has its own error for that.
        with contextlib.suppress(Exception):
            sums += _sums(leaf)
    return not all(math.isfinite(float(one)) for one in sums)


def _sums(leaf: Any) -> list[Any]:
    if type(leaf) is _sharded.Pieces:
        return [one for box in leaf.boxes for one in _sums(box.local)]
    torch = _types.torch_if_imported()
    if torch is not None and isinstance(leaf, torch.Tensor):
        sums = []
        for part in _subclasses.plain_parts(_sharded.local_of(leaf)):
            if part.is_floating_point() and not part.is_meta:
                with contextlib.suppress(RuntimeError):  # The other parts still count.
                    sums.append(part.detach().sum(dtype=torch.float32))
        return sums
    if _jax.is_array(leaf):
        jax = _jax.if_imported()
        if not jax.dtypes.issubdtype(leaf.dtype, jax.numpy.floating):
            return []
        shards = [it for it in _jax_refs.current(leaf).addressable_shards if it.replica_id == 0]
        return [shard.data.sum(dtype="float32") for shard in shards]
    if _types.is_a(leaf, "numpy", "ndarray") and leaf.dtype.kind == "f":
        with sys.modules["numpy"].errstate(all="ignore"):
            return [leaf.sum(dtype="float64")]
    return []
