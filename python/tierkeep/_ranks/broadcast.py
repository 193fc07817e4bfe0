"""Exchanges small values between ranks, through the store of torch's process group.

A collective would use the current GPU, which is the same on all ranks of a script that never calls
`torch.cuda.set_device`.

torchrun keeps its store when it restarts the ranks, so a value in it may be a dead process's. Each
rank therefore draws a ticket, and reads the value only after rank 0 has served that ticket.

# Invariants

- A rank gets the value of this call, wherever earlier processes were killed.
- Rank 0 returns after all ranks have read it, because its process may host the store.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from tierkeep._ranks.store import jax_state, torch_store
from tierkeep.errors import DeadlineError

#: The default timeout of a collective. A store with a longer one extends it.
_WAIT_SECONDS = 1800.0
_JAX_WAIT_MS = 120_000
#: All ranks together poll the store at most this often.
_POLLS_PER_SECOND = 10_000

#: The id of the last value, by key and rank. Rank 0 may still be sending it to slower ranks.
_received: dict[tuple[str, int], str] = {}


class MissingRankError(DeadlineError, RuntimeError):
    """A rank did not come. Released programs catch this as torch's `RuntimeError`."""


def broadcast(dist: Any, topic: str, value: Any = None) -> Any:
    """Returns rank 0's `value`, which must be JSON. All ranks of `dist`, the module
    `torch.distributed`, must call this. Threads that run at once need different topics.
    """
    if dist.get_backend() in ("mpi", "fake"):  # These have no store, and send from the CPU.
        dist.broadcast_object_list(values := [value], src=0)
        return values[0]
    store, key = torch_store(dist), f"tierkeep/{topic}"
    if dist.get_rank() != 0:
        return _receive(store, key, dist.get_rank(), dist.get_world_size())
    _send(store, key, value, dist.get_world_size())
    return value


def broadcast_in_jax(key: str, text: str | None) -> str:
    """Returns the `text` of process 0. The others pass None. JAX's store is empty at each start,
    but each call needs a `key` of its own.
    """
    client = jax_state().client
    if text is not None:
        client.key_value_set(key, text)
        return text
    received: str = client.blocking_key_value_get(key, _JAX_WAIT_MS)
    return received


def barrier(dist: Any, topic: str) -> None:
    """Rank 0 sends the second value only after all ranks have read the first."""
    for _ in range(2):
        broadcast(dist, topic)


def reduce(dist: Any, ranks: Sequence[int], value: Any, merge: Callable[[list[Any]], Any]) -> Any:
    """Returns `merge` of the values of `ranks`, which must all call this. The first of them has
    the role of rank 0.
    """
    rank, size = dist.get_rank(), len(ranks)
    if dist.get_backend() == "fake":
        return merge([value])
    if dist.get_backend() == "mpi":
        return merge([_swap(dist, other, value) for other in ranks])
    store = torch_store(dist)
    key = f"tierkeep/reduce-{hashlib.sha256(str(ranks).encode()).hexdigest()}"
    if rank != ranks[0]:
        store.set(f"{_receive(store, key, rank, size)}/{rank}", json.dumps(value))
        return _receive(store, key, rank, size)
    _send(store, key, inbox := f"{key}/{uuid.uuid4().hex}", size)
    values = [value]
    for other in ranks[1:]:
        values.append(json.loads(store.get(f"{inbox}/{other}")))
        store.delete_key(f"{inbox}/{other}")
    _send(store, key, result := merge(values), size)
    return result


def _swap(dist: Any, other: int, value: Any) -> Any:
    theirs = [value]
    if dist.get_rank() < other:
        dist.send_object_list([value], other)
    if dist.get_rank() != other:
        dist.recv_object_list(theirs, other)
    if dist.get_rank() > other:
        dist.send_object_list([value], other)
    return theirs[0]


def _send(store: Any, key: str, value: Any, size: int) -> None:
    name = uuid.uuid4().hex
    store.set(f"{key}/value", json.dumps([name, value]))
    served = store.add(f"{key}/served", 0)
    for _ in _polls(store, size, "the other ranks"):
        served = store.add(f"{key}/served", store.add(f"{key}/tickets", 0) - served)
        if store.add(f"{key}/read/{name}", 0) >= size - 1:
            return


def _receive(store: Any, key: str, rank: int, size: int) -> Any:
    ticket = store.add(f"{key}/tickets", 1)
    for _ in _polls(store, size, "rank 0"):
        if store.add(f"{key}/served", 0) >= ticket:
            name, value = json.loads(store.get(f"{key}/value"))
            if name != _received.get((key, rank)):
                break
    _received[key, rank] = name
    with contextlib.suppress(RuntimeError):  # Rank 0 may exit as soon as it sees this.
        store.add(f"{key}/read/{name}", 1)
    return value


def _polls(store: Any, size: int, awaited: str) -> Iterator[None]:
    begun, seconds = time.monotonic(), max(_WAIT_SECONDS, store.timeout.total_seconds())
    while (waited := time.monotonic() - begun) < seconds:
        yield
        time.sleep(min(waited / 10, 0.2) + size / _POLLS_PER_SECOND)
    raise MissingRankError(
        f"tierkeep has waited {seconds:g} s for {awaited}. Every rank must create its Checkpointer "
        "and resume, also with ranks=[0]"
    )
