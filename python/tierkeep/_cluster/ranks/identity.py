"""Finds out which rank this process is: from the arguments, else from torch.distributed or
jax.distributed if initialised, else from the launcher's environment variables (`_launchers`).
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tierkeep._base.settings import _launchers
from tierkeep._base.settings._checks import integer
from tierkeep._cluster.ranks import jax_job
from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._cluster.ranks.group import of_first_rank
from tierkeep._cluster.ranks.store import distributed
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# A rank that waits this long for the others logs a warning that says why they may not come.
_LATE_SECONDS = 10.0

#: Counts the Checkpointers of this process. All ranks create theirs in the same order, so the count
#: gives each the same name on all ranks.
_asked = itertools.count()


@dataclass(frozen=True, slots=True)
class Ranks:
    rank: int
    world_size: int
    #: Where the numbers come from, for people.
    source: str


def detect(rank: int | None, world_size: int | None) -> Ranks:
    found = _given(rank, world_size) or of_process_group() or _launched()
    found = found or Ranks(0, 1, "alone")
    if not 0 <= found.rank < found.world_size:
        raise InvalidError(
            f"rank = {found.rank}, world_size = {found.world_size} ({found.source}): "
            "rank must be from 0 to world_size - 1"
        )
    return found


def _given(rank: int | None, world_size: int | None) -> Ranks | None:
    if rank is None and world_size is None:
        return None
    if rank is None and world_size == 1:
        rank = 0
    if rank is None or world_size is None:
        raise InvalidError(
            f"rank = {rank}, world_size = {world_size}: give both, or neither to detect them"
        )
    return Ranks(rank, world_size, "arguments")


def of_process_group() -> Ranks | None:
    """None if neither torch.distributed nor jax.distributed is initialised."""
    if (group := distributed()) is not None:
        return Ranks(group.get_rank(), group.get_world_size(), "torch.distributed")
    processes = jax_job.processes()
    return None if processes is None else Ranks(*processes, "jax.distributed")


def _launched() -> Ranks | None:
    found = _launchers.found(os.environ)
    return None if found is None else Ranks(*found)


def savers(ranks: Iterable[int] | None, found: Ranks) -> list[int]:
    """The ranks that save, in rising order; all ranks if `ranks` is None."""
    if ranks is None:
        return list(range(found.world_size))
    if isinstance(ranks, int | str):
        raise InvalidError(f"ranks = {ranks!r}: must be a list, as in [0]")
    try:
        chosen = sorted(integer("ranks", rank) for rank in ranks)
    except TypeError:
        raise TypeError(f"ranks = {ranks!r}: must be a list of integers, as in [0]") from None
    if not chosen:
        raise InvalidError("ranks = []: at least one rank must save")
    if twice := [rank for rank, next_one in itertools.pairwise(chosen) if rank == next_one]:
        raise InvalidError(f"ranks = {chosen}: rank {twice[0]} is in the list twice")
    for rank in chosen:
        if not 0 <= rank < found.world_size:
            raise InvalidError(
                f"ranks = {chosen}: there is no rank {rank}, world_size is {found.world_size}"
            )
    return chosen


def shared_attempt_id(ranks: Ranks) -> str | None:
    """An id of this start of the job, the same on all ranks. Needs a process group or the store of
    JAX's coordinator to send it; returns None without one.

    tierkeep does not make an id from a launcher's restart counter, though some are available. A
    rank that has an id joins the attempt with this id even if rank 0 is dead, so two starts with
    one id would be mixed. And no counter changes whenever a process starts again. JobSet's label
    and a Job's uid stay the same when the kubelet restarts a container (JobSet's default), and so
    does Slurm's counter when a task runs its script again in a loop. torchrun counts on each node
    alone, from 0 in a new pod, under an id that is "none" by default.

    Without an id, ranks follow rank 0 while its process lives, and no rank joins an attempt that an
    earlier process of this rank has claimed.
    """
    if ranks.world_size > 1 and ranks.source == "jax.distributed":
        # JAX's store is empty at each start.
        entries = SharedEntries(ranks.rank, ranks.world_size)
        return entries.post(f"tierkeep/attempt-{next(_asked)}", uuid.uuid4().hex)
    if ranks.world_size == 1 or ranks.source != "torch.distributed":
        return None
    with warning_if_late(ranks):
        return str(of_first_rank("attempt", uuid.uuid4().hex))


@contextlib.contextmanager
def warning_if_late(ranks: Ranks) -> Iterator[None]:
    """If only rank 0 creates a Checkpointer, as scripts do for torch.save, it waits in vain."""
    late = threading.Timer(_LATE_SECONDS, _warn_late, [ranks])
    late.daemon = True
    late.start()
    try:
        yield
    finally:
        late.cancel()


def _warn_late(ranks: Ranks) -> None:
    logger.warning(
        "rank %d waits for the other %d ranks to create their Checkpointer. Every rank must create "
        "one, and call restore and save, even if only rank 0 stores the state (ranks=[0])",
        ranks.rank,
        ranks.world_size - 1,
    )
