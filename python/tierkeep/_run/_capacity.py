"""Refuses the first save of a new run whose disk can never hold a checkpoint.

Only the size of the disk counts, and not its free space, because a full disk may get room again.
"""

from __future__ import annotations

import collections
import functools
from typing import Any

from tierkeep._cluster.ranks.group import RANKS_MAX
from tierkeep._run._session import Session
from tierkeep._tierkeep import size_in_words
from tierkeep.errors import InvalidError

#: If a rank comes later to its first save, each rank judges only its own shard.
_WAIT_SECONDS = 5.0


class CapacityCheck:
    """The check of one Checkpointer. All ranks get the same answer."""

    def __init__(self, session: Session) -> None:
        self._session = session
        #: False once a save has passed the check.
        self.is_due = True
        #: Why the run was refused, if it was.
        self.refusal: str | None = None

    def __call__(self, shard_bytes: int) -> None:
        """Called before a save copies anything, so that a restart is a new run again.

        Raises:
            InvalidError: no durable tier can hold the checkpoint.
        """
        self.refusal = self.refusal or self._decide(shard_bytes)
        if self.refusal:
            raise InvalidError(self.refusal)
        self.is_due = False

    def _decide(self, shard_bytes: int) -> str | None:
        session = self._session
        disk = session.handle.capacity_for_new_run()
        if disk is None:
            return None
        own, judge = [*disk, shard_bytes], functools.partial(refusal, session.run)
        group = session.group("capacity") if 1 < session.world_size <= RANKS_MAX else None
        agreed: str | None = None
        if group is not None:
            agreed = group.try_decide("fits", own, judge, _WAIT_SECONDS, lambda: False)
        return judge([own]) if agreed is None else agreed


def refusal(run: str, reports: list[Any]) -> str:
    """Why the disks cannot hold a checkpoint, or "" if they can. Each report has a rank's node
    (None on a disk that all share), the capacity of its disk, whether another node's disk can take
    its place, and the bytes of its shard.
    """
    needed: collections.Counter[str | None] = collections.Counter()
    capacities: dict[str | None, int] = {}
    for node, capacity, _, shard_bytes in reports:
        needed[node] += shard_bytes
        capacities[node] = max(capacity, capacities.get(node, 0))
    small = [node for node, capacity in capacities.items() if needed[node] > capacity]
    has_stand_in = any(report[2] for report in reports)
    if not small or (has_stand_in and not 1 < len(small) == len(capacities)):
        return ""
    node = small[0]
    return (
        f"a checkpoint needs {size_in_words(needed[node])} in {run}"
        f"{'' if node is None else f' on node {node}'}, but that disk can hold only "
        f"{size_in_words(capacities[node])} even if it is empty. Choose a destination on a larger "
        "file system, or in a bucket"
    )
