"""Finds the words that all ranks have, through the store of torch's process group.

Unlike `Group.decide`, this is for training steps, where a rank may come late or never.

# Invariants

- The first answer in the store counts: rank 0's result, or that a rank has stopped waiting. So all
  ranks get the same one, however late they come.
- Rank 0 returns a result last, because its process may host the store.
- A call that ends with a result leaves no key.
- No rank waits once any rank has called `leave`.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable
from typing import Any

from tierkeep._ranks.store import torch_store, until

_LATE = json.dumps(None)
#: A wait that is shorter costs no requests to find out whether a rank has left.
_USUAL_SECONDS = 0.2

_Wait = Callable[[Callable[[], object]], bool]


def leave(dist: Any, series: str) -> None:
    """Announces that this rank makes no more calls of `intersection` in `series`."""
    with contextlib.suppress(RuntimeError):
        torch_store(dist).set(f"{series}/left", "1")


def has_any_left(dist: Any, series: str) -> bool:
    """Whether some rank has called `leave`. False if the store is lost."""
    try:
        return bool(torch_store(dist).check([f"{series}/left"]))
    except RuntimeError:
        return False


def intersection(
    dist: Any, series: str, name: str, words: Iterable[str], seconds: float
) -> set[str] | None:
    """None if a rank did not call this with `name` within `seconds`, has left the `series`, or if
    the store is lost. `dist` is the module `torch.distributed`.
    """
    store = torch_store(dist)
    key = f"{series}/{name}"

    def wait(is_so: Callable[[], object]) -> bool:
        if until(is_so, min(seconds, _USUAL_SECONDS)):
            return True
        until(lambda: is_so() or has_any_left(dist, series), seconds - _USUAL_SECONDS)
        return bool(is_so())

    try:
        if dist.get_rank() == 0:
            answer = _lead(store, key, dist.get_world_size(), set(words), wait)
        else:
            answer = _follow(store, key, dist.get_rank(), list(words), wait)
    except RuntimeError:
        return None
    return None if answer == _LATE else set(json.loads(answer))


def _lead(store: Any, key: str, size: int, words: set[str], wait: _Wait) -> str:
    reports = [f"{key}/{rank}" for rank in range(1, size)]
    wait(lambda: store.check(reports) or store.check([key]))
    proposal = _LATE
    if store.check(reports):
        proposal = json.dumps([*words.intersection(*map(json.loads, store.multi_get(reports)))])
    answer: str = store.compare_set(key, "", proposal).decode()
    if answer != _LATE:
        with contextlib.suppress(RuntimeError):  # Other ranks may have read the answer.
            if wait(lambda: store.add(f"{key}/read", 0) >= size - 1):
                store.delete_key(key)
                store.delete_key(f"{key}/read")
    return answer


def _follow(store: Any, key: str, rank: int, words: list[str], wait: _Wait) -> str:
    store.set(f"{key}/{rank}", json.dumps(words))
    wait(lambda: store.check([key]))
    answer: str = store.compare_set(key, "", _LATE).decode()
    if answer != _LATE:  # Otherwise rank 0 may be about to read the report, and would block.
        with contextlib.suppress(RuntimeError):  # Rank 0 may exit as soon as it sees this.
            store.delete_key(f"{key}/{rank}")
            store.add(f"{key}/read", 1)
    return answer
