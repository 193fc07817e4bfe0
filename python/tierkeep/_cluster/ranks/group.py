"""`Group`: all ranks get one answer, which rank 0 makes from their reports.

# Invariants

- The first answer in the store counts: rank 0's, or that a rank has stopped waiting. So all ranks
  get the same one, however late they come.
- Every wait has a limit. Rank 0 returns last, because its process may host the store.
- A round to which all ranks have come leaves no key.
- torchrun keeps its store when it restarts the ranks, so a key may be a dead process's. Only `meet`
  deals with that. All other keys begin with an id that it has drawn.
- Reports and answers contain no secret, because others can read the store, and a `FileStore` keeps
  deleted keys.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import json
import os
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from tierkeep import errors
from tierkeep._base._advice import some
from tierkeep._cluster.ranks.store import Store, distributed, store_of, torch_store, until
from tierkeep.errors import DeadlineError, TierkeepError, UnavailableError

#: How long rank 0 may take to answer, and the others to read its answer.
_ANSWER_SECONDS = 10.0
#: The default timeout of a collective. A store with a longer one extends it.
_COLLECTIVE_SECONDS = 1800.0
#: In a long wait, the ranks of a large job together poll the store about this often.
_POLLS_PER_SECOND = 10_000
_COMPLETE = "complete"

#: Larger jobs have installed agents, and a question to every rank would delay each start.
RANKS_MAX = 4096

_groups_by_id: collections.Counter[str] = collections.Counter()

Judge = Callable[[list[Any]], Any]
#: Polls a condition for some seconds, and returns whether it has come true.
_Wait = Callable[[Callable[[], object], float], bool]


class Group:
    """Ranks of one start of the job. All reports and answers are JSON."""

    def __init__(self, rank: int, size: int, store: Store | None, prefix: str) -> None:
        self.rank = rank
        self.size = size
        self.host = store.host if store else None
        self._store = store
        self._prefix = prefix
        self._rounds = 0

    @classmethod
    def find(cls, rank: int, size: int, attempt_id: str | None) -> Group | None:
        """A new group of all ranks, which must all call this in the same order. None if they have
        no process group, or no common id.
        """
        if size == 1:
            return cls(rank, size, None, "")
        if attempt_id is None or store_of(rank, size) is None:
            return None
        _groups_by_id[attempt_id] += 1
        return cls.named(rank, size, f"{attempt_id}-{_groups_by_id[attempt_id]}")

    @classmethod
    def named(cls, rank: int, size: int, name: str) -> Group | None:
        """The group under a `name` that no earlier start has used. None without a process group."""
        store = store_of(rank, size)
        return None if store is None else cls(rank, size, store, f"tierkeep/{name}")

    def meet(self, seconds: float) -> Group | None:
        """For a group whose name an earlier start may have used: the same ranks under a new id. If
        one has not come within `seconds` of rank 0, all get None.

        Rank 0 withdraws the id before it publishes the result, so no rank can take the result of a
        dead process.
        """
        assert self._store is not None
        meet = self._call if self.rank == 0 else self._come
        prefix = meet(self._store, seconds)
        return None if prefix is None else Group(self.rank, self.size, self._store, prefix)

    def _call(self, store: Store, seconds: float) -> str | None:
        call = f"{self._prefix}/{uuid.uuid4().hex}"
        store.put(f"{self._prefix}/call", call)
        try:
            is_complete = self._wait(lambda: store.count(f"{call}/here") >= self.size - 1, seconds)
        finally:
            store.delete(f"{self._prefix}/call")
        store.put(f"{call}/result", _COMPLETE if is_complete else "incomplete")
        return call if is_complete else None

    def _come(self, store: Store, seconds: float) -> str | None:
        joined: str | None = None
        result: str | None = None

        def joins() -> bool:
            nonlocal joined
            call = store.get(f"{self._prefix}/call")
            if call is None or call == joined:
                return False
            store.count_in(f"{call}/here", self.rank)
            joined = call
            return True

        def has_news() -> bool:
            nonlocal result
            result = store.get(f"{joined}/result")
            return result is not None or joins()

        is_waiting = self._wait(joins, seconds)
        while is_waiting and result is None:
            is_waiting = self._wait(has_news, 2 * seconds)  # From now on rank 0 decides.
        return joined if result == _COMPLETE else None

    def decide(self, report: Callable[[], Any] | None, judge: Judge, seconds: float) -> Any:
        """Every rank calls `report`, and rank 0 calls `judge` with the results. Returns what that
        returned. Without `report`, rank 0 reads nothing, so this suits any number of ranks.

        Raises:
            TierkeepError: a call has failed on some rank, or a rank did not come in `seconds`.
        """
        self._rounds += 1
        patience = seconds if self.rank == 0 else seconds + _ANSWER_SECONDS
        try:
            answer = self._round(str(self._rounds), report, judge, patience, self._wait)
        except RuntimeError as error:
            if isinstance(error, TierkeepError):
                raise
            raise UnavailableError(
                f"rank {self.rank} has lost the process group while tierkeep was starting: see "
                f"the log of rank 0 ({error})"
            ) from error
        if late := _late_ranks(answer):
            raise DeadlineError(
                f"tierkeep has waited {seconds:g} s for rank {late}. On several nodes, every rank "
                "must create a Checkpointer and call restore, with no barrier in between, also "
                "with ranks=[0]. If some ranks need longer, raise attempt_wait_s in timeouts_s="
            )
        return _value(answer)

    def try_decide(
        self, name: str, report: Any, judge: Judge, seconds: float, is_in_vain: Callable[[], bool]
    ) -> Any:
        """Like `decide`, for a training step. None if a rank has not called this with `name` within
        `seconds`, if `is_in_vain()` has ended a rank's wait, or if the store is lost.
        """

        def wait(is_so: Callable[[], object], seconds: float) -> bool:
            usual = min(seconds, 0.2)  # Such a short wait costs no further requests.
            if self._wait(is_so, usual):
                return True
            self._wait(lambda: is_so() or is_in_vain(), seconds - usual)
            return bool(is_so())

        try:
            answer = self._round(name, lambda: report, judge, seconds, wait)
        except RuntimeError:
            return None
        return None if _late_ranks(answer) else _value(answer)

    def check_in(self, name: str = "checked-in") -> None:
        """Counts this rank for `have_all_checked_in`, once. Waits for no other rank."""
        assert self._store is not None
        with contextlib.suppress(RuntimeError):  # The store has ended.
            self._store.count_in(f"{self._prefix}/{name}", self.rank)

    def have_all_checked_in(self, name: str = "checked-in") -> bool:
        """Raises `RuntimeError` if the store has ended."""
        assert self._store is not None
        return self._store.count(f"{self._prefix}/{name}") >= self.size

    def _round(
        self, name: str, report: Callable[[], Any] | None, judge: Judge, seconds: float, wait: _Wait
    ) -> str:
        own = _outcome(report or (lambda: None))
        store = self._store
        if store is None:
            return _verdict(judge, [own])
        key = f"{self._prefix}/{name}"
        if self.rank != 0:
            return self._follow(store, key, own, seconds, wait)
        reports = {rank: f"{key}/{rank}" for rank in range(1, self.size)}

        def have_all_come() -> bool:
            return store.count(f"{key}/here") >= len(reports)

        wait(lambda: have_all_come() or store.get(f"{key}/answer"), seconds)
        came = store.count(f"{key}/here")
        if came < len(reports):
            missing = [rank for rank, place in reports.items() if store.get(place) is None]
            proposal = _late(missing or [*reports])
        else:
            proposal = _verdict(judge, [own, *store.get_all([*reports.values()])] if report else [])
        answer = store.put_if_absent(f"{key}/answer", proposal)
        with contextlib.suppress(RuntimeError):  # Other ranks may have read the answer.
            is_read = wait(lambda: store.count(f"{key}/read") >= came, _ANSWER_SECONDS)
            if is_read and not _late_ranks(answer):
                for part in ("here", "answer", "read"):
                    store.delete(f"{key}/{part}")
        return answer

    def _follow(self, store: Store, key: str, own: str, seconds: float, wait: _Wait) -> str:
        store.put(f"{key}/{self.rank}", own)
        store.count_in(f"{key}/here", self.rank)
        wait(lambda: store.get(f"{key}/answer"), seconds)
        answer = store.get(f"{key}/answer") or store.put_if_absent(f"{key}/answer", _late([0]))
        with contextlib.suppress(RuntimeError):  # Rank 0 may exit as soon as it sees this.
            if not _late_ranks(answer):  # Otherwise rank 0 may be about to read the report.
                store.delete(f"{key}/{self.rank}")
            store.count_in(f"{key}/read", self.rank)
        return answer

    def _wait(self, is_so: Callable[[], object], seconds: float) -> bool:
        pause = min(self.size / 100, 1) / 1000  # Few ranks may poll more often.
        pause += max(self.size - RANKS_MAX, 0) / _POLLS_PER_SECOND
        backoff = min(max(self.size / _POLLS_PER_SECOND, 0.002), 0.2)
        return until(is_so, seconds, pause, backoff)


def of_first_rank(topic: str, value: Any = None) -> Any:
    """Rank 0's `value`, once all ranks of torch's process group have called this. It needs no
    Checkpointer. Threads that run at once need different topics.
    """
    dist = distributed()
    if dist is None:
        return value
    return _decide_in_torch(dist, topic, range(dist.get_world_size()), None, lambda _: value)


def merged(ranks: Sequence[int], value: Any, merge: Judge) -> Any:
    """`merge` of the values of some `ranks` of torch's process group, which must all call this."""
    topic = f"merged-{hashlib.sha256(str(ranks).encode()).hexdigest()}"
    return _decide_in_torch(distributed(), topic, ranks, lambda: value, merge)


def _decide_in_torch(
    dist: Any, topic: str, ranks: Sequence[int], report: Callable[[], Any] | None, judge: Judge
) -> Any:
    if len(ranks) <= 1 or dist.get_backend() == "fake":
        return judge([report()] if report else [])
    if dist.get_backend() == "mpi":
        return _decide_by_messages(dist, ranks, report() if report else None, judge)
    store = torch_store(dist)
    seconds = max(_COLLECTIVE_SECONDS, store.timeout_s)
    group = Group(ranks.index(dist.get_rank()), len(ranks), store, f"tierkeep/{topic}").meet(
        seconds
    )
    if group is None:
        raise DeadlineError(
            f"tierkeep has waited {seconds:g} s for the other ranks. Every rank must create its "
            "Checkpointer and resume, also with ranks=[0]"
        )
    return group.decide(report, judge, seconds)


def _decide_by_messages(dist: Any, ranks: Sequence[int], own: Any, judge: Judge) -> Any:
    """MPI has no store, and sends from the CPU."""
    message = [own]
    if dist.get_rank() != ranks[0]:
        dist.send_object_list(message, ranks[0])
        dist.recv_object_list(message, ranks[0])
        return message[0]
    reports = [own]
    for other in ranks[1:]:
        dist.recv_object_list(message, other)
        reports.append(message[0])
    answer = judge(reports)
    for other in ranks[1:]:
        dist.send_object_list([answer], other)
    return answer


def _late(ranks: list[int]) -> str:
    return json.dumps({"late": some(ranks, 8)})


def _late_ranks(answer: str) -> str | None:
    late: str | None = json.loads(answer).get("late")
    return late


def _verdict(judge: Judge, reports: list[str]) -> str:
    return _outcome(lambda: judge([_value(report) for report in reports]))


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
