"""`AllSave`: fails a DDP job in which only some ranks save, because such a step never completes.

Each saving rank publishes its newest steps, and checks those of the next one.

# Invariants

- A step is checked at the next save, and only if a collective has run since. The other rank has
  then passed the place of the save, so one that is only slow is never blamed.
- A save costs two requests to the store, and a rank keeps one key there.
"""

from __future__ import annotations

import collections
import contextlib
import functools

from tierkeep._cluster.ranks.store import NetworkStore, collectives, store_of, until
from tierkeep._run._session import Session
from tierkeep._state.torch import _ddp
from tierkeep.errors import InvalidError

_STEPS_KEPT = 8
#: The store does not confirm a write, so the collective may have overtaken it.
_WRITE_SECONDS = 5.0


class AllSave:
    """One rank's part."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._steps: collections.deque[int] = collections.deque(maxlen=_STEPS_KEPT)
        # The attempt of those steps, and the number of collectives at the newest one.
        self._attempt: str | None = None
        self._collectives = 0

    def begin(self, step: int) -> None:
        """Called at each save.

        Raises:
            InvalidError: another rank has left out the last one.
        """
        session = self._session
        savers = session.settings["savers"]
        if len(savers) == 1 or session.rank not in savers:
            return
        if not isinstance(store := store_of(session.rank, session.world_size), NetworkStore):
            return
        if (attempt := session.handle.attempt_name()) != self._attempt:
            self._attempt = attempt
            self._steps.clear()
        if step in self._steps:
            return
        before, self._collectives = self._collectives, collectives()
        last = self._steps[-1] if self._steps and self._collectives > before else None
        self._steps.append(step)
        other = savers[(savers.index(session.rank) + 1) % len(savers)]
        is_left_out = False
        with contextlib.suppress(RuntimeError):  # The store has ended.
            store.put(self._key(session.rank), " ".join(map(str, self._steps)))
            has_saved = functools.partial(self._may_have_saved, store, other, last or 0)
            # Other collectives than those of DDP need not wait for all ranks.
            if last is not None and not has_saved() and _ddp.exists():
                is_left_out = not until(has_saved, _WRITE_SECONDS)
        if is_left_out:
            raise InvalidError(
                f"rank {session.rank} saved step {last}, but rank {other} trained on without "
                "saving it, so that step cannot be restored. Save on all ranks, and not under "
                "`if rank == 0`. If only one rank should write, also pass ranks=[0]"
            )

    def _key(self, rank: int) -> str:
        return f"tierkeep/{self._attempt}/saved-by-{rank}"

    def _may_have_saved(self, store: NetworkStore, rank: int, step: int) -> bool:
        steps = [int(word) for word in (store.get(self._key(rank)) or "").split()]
        return step in steps or (len(steps) == _STEPS_KEPT and step < steps[0])
