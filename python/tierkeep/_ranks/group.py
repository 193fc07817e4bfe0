"""Lets the ranks of a job agree, through the key-value store behind their process group.

A store needs no device, works from any thread, and shows which ranks are missing.

# Invariants

- All ranks get the same answer, or raise the same error.
- Rank 0 returns last, because its process may host the store.
- Reports and answers contain no secret, because others can read the store, and a `FileStore` keeps
  deleted keys.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
from collections.abc import Callable
from typing import Any

from tierkeep import errors
from tierkeep._ranks.store import Store, store_of, until
from tierkeep.errors import DeadlineError, TierkeepError, UnavailableError

#: How long rank 0 may take to answer, and the others to read its answer.
_ANSWER_SECONDS = 10.0

#: Larger jobs have installed agents, and a question to every rank would delay each start.
RANKS_MAX = 4096

_groups_by_id: collections.Counter[str] = collections.Counter()


def listed(items: list[Any]) -> str:
    """For messages: the first few items."""
    more = f" and {len(items) - 8} more" if len(items) > 8 else ""
    return ", ".join(map(str, items[:8])) + more


class Group:
    """All ranks of one start of the job."""

    def __init__(self, rank: int, size: int, store: Store | None, prefix: str) -> None:
        self.rank, self.size, self._store, self._prefix = rank, size, store, prefix
        self.host = store.host if store else None
        self._round = 0

    @classmethod
    def find(cls, rank: int, size: int, attempt_id: str | None) -> Group | None:
        """None if these ranks have no process group, or no common id."""
        if size == 1:
            return cls(rank, size, None, "")
        if attempt_id is None or (store := store_of(rank, size)) is None:
            return None
        _groups_by_id[attempt_id] += 1
        return cls(rank, size, store, f"tierkeep/{attempt_id}-{_groups_by_id[attempt_id]}")

    def decide(
        self, report: Callable[[], Any], judge: Callable[[list[Any]], Any], seconds: float
    ) -> Any:
        """Every rank calls `report`, and rank 0 calls `judge` with the results. Returns what that
        returned. All values are JSON.

        Raises:
            TierkeepError: a call has failed on some rank, or a rank did not come in `seconds`.
        """
        self._round += 1
        own, key = _outcome(report), f"{self._prefix}/{self._round}"
        try:
            if self._store is None:
                answer = _outcome(lambda: judge([_value(own)]))
            elif self.rank == 0:
                answer = self._lead(self._store, key, own, judge, seconds)
            else:
                answer = self._follow(self._store, key, own, seconds)
        except RuntimeError as error:
            if isinstance(error, TierkeepError):
                raise
            raise UnavailableError(
                f"rank {self.rank} has lost the process group while tierkeep was starting: see "
                f"the log of rank 0 ({error})"
            ) from error
        return _value(answer)

    def _lead(
        self, store: Store, key: str, own: str, judge: Callable[[list[Any]], Any], seconds: float
    ) -> str:
        texts = {0: own}

        def has(rank: int) -> bool:
            if rank not in texts and (text := store.get(f"{key}/{rank}")) is not None:
                texts[rank] = text
            return rank in texts

        def verdict() -> Any:
            if not until(lambda: all(map(has, range(self.size))), seconds):
                raise _missing([rank for rank in range(self.size) if not has(rank)], seconds)
            return judge([_value(texts[rank]) for rank in range(self.size)])

        answer = _outcome(verdict)
        store.put(f"{key}/answer", answer)
        unread = [rank for rank in texts if rank != 0]

        def is_read() -> bool:
            while unread and store.get(f"{key}/{unread[-1]}") is None:
                unread.pop()
            return not unread

        if until(is_read, _ANSWER_SECONDS) and len(texts) == self.size:
            store.delete(f"{key}/answer")
        return answer

    def _follow(self, store: Store, key: str, own: str, seconds: float) -> str:
        store.put(f"{key}/{self.rank}", own)
        until(lambda: store.get(f"{key}/answer"), seconds + _ANSWER_SECONDS)
        answer = store.get(f"{key}/answer")
        with contextlib.suppress(RuntimeError):  # Rank 0 may exit as soon as it sees this.
            store.delete(f"{key}/{self.rank}")
        if answer is None:
            raise _missing([0], seconds)
        return answer


def _missing(ranks: list[int], seconds: float) -> DeadlineError:
    return DeadlineError(
        f"tierkeep has waited {seconds:g} s for rank {listed(ranks)}. On several nodes, every rank "
        "must create a Checkpointer and call restore, with no barrier in between, also with "
        "ranks=[0]. If some ranks need longer, raise attempt_wait_s in timeouts_s="
    )


def _outcome(call: Callable[[], Any]) -> str:
    try:
        return json.dumps({"value": call()})
    except TierkeepError as error:
        return json.dumps({"error": type(error).__name__, "message": str(error)})
    except OSError as error:
        message = f"tierkeep could not start on {os.uname().nodename}: {error}"
        return json.dumps({"error": "UnavailableError", "message": message})


def _value(outcome: str) -> Any:
    decision = json.loads(outcome)
    if "error" in decision:
        raise getattr(errors, decision["error"], UnavailableError)(decision["message"])
    return decision["value"]
