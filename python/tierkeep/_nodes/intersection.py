"""Finds the words that all ranks have, through the store of torch's process group.

Unlike `Group.decide`, this is for training steps, where a rank may come late or never.

# Invariants

- The first answer in the store counts: rank 0's result, or that a rank has stopped waiting. So all
  ranks get the same one, however late they come.
- Rank 0 returns a result last, because its process may host the store.
- A call that ends with a result leaves no key.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from typing import Any

from tierkeep._nodes.group import until

_LATE = json.dumps(None)


def intersection(dist: Any, key: str, words: Iterable[str], seconds: float) -> set[str] | None:
    """None if a rank did not call this with `key` within `seconds`, or if the store is lost.
    `dist` is the module `torch.distributed`.
    """
    store = dist.distributed_c10d._get_default_store()
    try:
        if dist.get_rank() == 0:
            answer = _lead(store, key, dist.get_world_size(), set(words), seconds)
        else:
            answer = _follow(store, key, dist.get_rank(), list(words), seconds)
    except RuntimeError:
        return None
    return None if answer == _LATE else set(json.loads(answer))


def _lead(store: Any, key: str, size: int, words: set[str], seconds: float) -> str:
    reports = [f"{key}/{rank}" for rank in range(1, size)]
    until(lambda: store.check(reports) or store.check([key]), seconds)
    proposal = _LATE
    if store.check(reports):
        proposal = json.dumps([*words.intersection(*map(json.loads, store.multi_get(reports)))])
    answer: str = store.compare_set(key, "", proposal).decode()
    if answer != _LATE:
        with contextlib.suppress(RuntimeError):  # Other ranks may have read the answer.
            if until(lambda: store.add(f"{key}/read", 0) >= size - 1, seconds):
                store.delete_key(key)
                store.delete_key(f"{key}/read")
    return answer


def _follow(store: Any, key: str, rank: int, words: list[str], seconds: float) -> str:
    store.set(f"{key}/{rank}", json.dumps(words))
    until(lambda: store.check([key]), seconds)
    answer: str = store.compare_set(key, "", _LATE).decode()
    if answer != _LATE:  # Otherwise rank 0 may be about to read the report, and would block.
        with contextlib.suppress(RuntimeError):  # Rank 0 may exit as soon as it sees this.
            store.delete_key(f"{key}/{rank}")
            store.add(f"{key}/read", 1)
    return answer
