"""Warns if a JAX script trains a copy of its state that it never gives to the loop.

Unchanged arrays are no sign of that, because an agent may only collect experience at first. The
sign is that the process also has newer arrays with the same shapes.
"""

from __future__ import annotations

import collections
import logging
import math
import weakref
from typing import Any

from tierkeep._state import _jax, _jax_refs, _tree

logger = logging.getLogger("tierkeep")


class OldArrays:
    """The JAX arrays of the state before the first step. Keeps none of them alive."""

    def __init__(self, state: Any) -> None:
        self._own = [weakref.ref(array) for array in _arrays_in(state)]
        live = _jax.if_imported().live_arrays() if self._own else ()
        self._earlier = weakref.WeakValueDictionary({id(array): array for array in live})
        self._saves = 0

    def __bool__(self) -> bool:
        return bool(self._own)

    def forget(self) -> None:
        """Ends the check, because the script gives its new arrays to the loop."""
        self._own = []
        self._earlier.clear()

    def check(self, step: int, state: Any) -> None:
        """Called at each save. It looks at ever longer intervals."""
        self._saves += 1
        if not self._own or self._saves.bit_count() != 1:
            return
        arrays = _arrays_in(state)
        if [id(array()) for array in self._own] != list(map(id, arrays)):
            self.forget()
        elif self._have_successors([array for array in arrays if not _jax.is_key(array)]):
            self.forget()
            logger.warning(
                "step %d is saved with the JAX arrays from before the loop, so it lacks the "
                "training: write loop.state = train(loop.state)",
                step,
            )

    def _have_successors(self, arrays: list[Any]) -> bool:
        """Whether most of them do, by number or by size. A batch may match a few by chance."""
        if any(map(_jax.is_deleted, arrays)):
            return True  # They were donated to the training step.
        old = {*self._earlier, *(id(it.data) for one in arrays for it in one.addressable_shards)}
        newer = (one.shape for one in _jax.if_imported().live_arrays() if id(one) not in old)
        shapes = collections.Counter(array.shape for array in arrays)
        matched = shapes & collections.Counter(newer)
        sizes = [sum(map(math.prod, some.elements())) for some in (matched, shapes)]
        return 2 * matched.total() > shapes.total() or 2 * sizes[0] > sizes[1]


def _arrays_in(state: Any) -> list[Any]:
    if _jax.if_imported() is None:
        return []
    leaves = (leaf for _, leaf in _tree.leaves(state, tensors=False))
    return [leaf for leaf in leaves if _jax.is_array(leaf) and not _jax_refs.is_ref(leaf)]
