"""What a `Job` needs to know about the checkpoints that its framework writes by itself."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple, Protocol

from tierkeep._cluster.ranks import group
from tierkeep._job.decisions import Origin
from tierkeep._job.parts import HasParts, parts_of


class RollbackPoint(NamedTuple):
    """The run has abandoned its steps after `step`."""

    step: int
    #: Names the rollback, and is the same at each start that repeats it. An adapter can mark its
    #: new native steps with it. None for `fresh=True` and `rollback=True`, which act at each start.
    label: str | None


class NativeSteps(Protocol):
    """An adapter implements this if a job can resume from the framework's own checkpoints too."""

    def abandon_after(self, back: RollbackPoint) -> list[int]:
        """Keeps later starts from finding the later native steps, and deletes none. Returns those
        that they would still find. Only the first rank calls this.
        """

    def newest(self, has_changed: bool) -> int | None:
        """The native step that this rank could resume from. All ranks call this. `has_changed`
        means that `abandon_after` has run.
        """


class NativeRecord(NamedTuple):
    """What our checkpoint records about the native ones, as `decisions.origin` takes it."""

    is_native: bool = True
    needs_native: bool = False
    abandoned: Collection[int] = ()


class Start(NamedTuple):
    """The result of `Job.choose`, which is the same on all ranks."""

    origin: Origin
    #: The step to resume from, which is 0 for `Origin.FRESH`.
    step: int
    #: The result of `NativeSteps.abandon_after`, or None if the run has not gone back.
    abandoned: list[int] | None


def of_first_rank(job: HasParts, seen: Any) -> Any:
    """Each node may have an output folder of its own, so all ranks use what the first one sees."""
    return group.of_first_rank("trainer", seen) if parts_of(job).session.world_size > 1 else seen
