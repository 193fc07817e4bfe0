"""Finds out whether all ranks have come to a call that is not a collective, such as a listing.

# Invariants

- All ranks get a group, or none does, and no rank waits without a limit.
- torchrun keeps its store when it restarts the ranks. So each call has a new id, and rank 0 deletes
  the call before it publishes the result: no rank takes a dead process's result.
"""

from __future__ import annotations

import time
import uuid

from tierkeep._ranks.group import Group
from tierkeep._ranks.store import Store, until

_COMPLETE = "complete"


def attend(store: Store, topic: str, rank: int, size: int, seconds: float) -> Group | None:
    """The group of all ranks, or None if one has not come within `seconds` of rank 0."""
    key = f"tierkeep/roll-call-{topic}"
    call = _lead(store, key, size, seconds) if rank == 0 else _follow(store, key, rank, seconds)
    return None if call is None else Group(rank, size, store, f"{call}/group")


def _lead(store: Store, key: str, size: int, seconds: float) -> str | None:
    call = f"tierkeep/{uuid.uuid4().hex}"
    missing = list(range(1, size))

    def have_all_come() -> bool:
        while missing and store.get(f"{call}/{missing[-1]}"):
            missing.pop()
        return not missing

    store.put(key, call)
    is_complete = until(have_all_come, seconds)
    store.delete(key)
    store.put(f"{call}/result", _COMPLETE if is_complete else "incomplete")
    return call if is_complete else None


def _follow(store: Store, key: str, rank: int, seconds: float) -> str | None:
    answered: str | None = None
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if answered and (result := store.get(f"{answered}/result")):
            return answered if result == _COMPLETE else None
        call = store.get(key)
        if call not in (None, answered):
            store.put(f"{call}/{rank}", "here")
            answered = call
            deadline = time.monotonic() + 2 * seconds  # From now on rank 0 decides.
        time.sleep(0.1)
    return None
