"""`ByTfIterator`: resumes a `tf.data.Dataset` by the state of its iterator.

That state has the shuffle buffers. If TensorFlow cannot save or load it, as with `from_generator`,
a resume reads the epoch again.

Each new iterator takes the next seed of each shuffle. A state has their count only for the shuffles
that have rows left, so a checkpoint also has the state from the beginning of the epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from tierkeep._job.loaders.position import Change, Position
from tierkeep._job.loaders.readers import cannot_follow
from tierkeep._job.loaders.replayed import ByIterator
from tierkeep._state import _data_libraries

logger = logging.getLogger("tierkeep")


class ByTfIterator(ByIterator):
    fast_form = "use only operations whose state tf.data can save"
    #: False after a failure, because TensorFlow logs a trace for each.
    _can_save = True
    #: From a resume until the next epoch: the saved epoch, and the state at its beginning.
    _origin: tuple[int, bytes | None] | None = None

    def details(self, batches: int) -> dict[str, Any]:
        state = self._state() if self._can_save else None
        self._can_save = state is not None
        return super().details(batches) | {"iterator": state}

    def resume(self, at: Position, change: Change) -> Iterator[Any]:
        self._origin = at.epoch, at.details.get("origin")
        if at.details.get("iterator") is not None:
            iterator = self._begin_again(at)
            if self._load(at.details["iterator"]):
                self._details = at.details | {"iterator": None}
                self.doubt = (
                    cannot_follow(change) if change.worlds or change.is_other_rank else None
                )
                return iterator
        return super().resume(at, change)

    def _iter(self, epoch: int) -> Iterator[Any]:
        self._iterator = super()._iter(epoch)
        if self._origin is not None:
            saved_epoch, state = self._origin
            # After a failed load, an iterator is empty.
            if state is not None and (not self._load(state) or epoch != saved_epoch):
                self._iterator, self._origin = super()._iter(epoch), None
        self._details["origin"] = self._state()
        return self._iterator

    def _state(self) -> bytes | None:
        try:
            return _data_libraries.save_tf_iterator(self._iterator)
        except Exception as error:
            logger.info("a resume will read the epoch again: %s", error)
            return None

    def _load(self, state: bytes) -> bool:
        try:
            _data_libraries.load_tf_iterator(self._iterator, state)
        except Exception as error:
            logger.info("the data has refused the state of its iterator: %s", error)
            return False
        return True
