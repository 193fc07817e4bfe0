"""`Restored` and `StepInfo`: what the methods of a Checkpointer return."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

#: Follows a tag that is a framework's name for its checkpoint, and so does not keep that.
NAMED = "tierkeep:named"
#: The tag of the step with the model from after a trainer's last hook (`_job/final_model.py`).
FINAL_MODEL = "tierkeep:final-model"


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of `Checkpointer.restore`, which describes the checkpoint that was restored.

    Attributes:
        step: The checkpoint's step, which is the number of completed training steps.
        attempt: Which start (launch) of the job saved the checkpoint, as a number. It is 0 if the
            state came from `init_from` or `resume_from`, and not from this run.
        tier: The tier that most of the bytes were read from: `"ram"`, `"peer"` (another node's
            RAM), `"disk"` or `"object"` (the bucket).
        state: The restored state. It reuses the containers and tensors that you passed to
            `restore`.
        meta: A dict with three keys. `metrics` is a dict of floats and `tags` is a tuple of
            strings, both from the call of `save`. `saved_unix_ms` is the time of the save, as an
            integer number of milliseconds since the Unix epoch.
        damaged: One message for each copy of the checkpoint's data that `restore` found to be
            corrupt. The state is still correct, because `restore` has read an intact copy instead.
            A rank that saves also tries to repair the corrupt copies of its own shard.
    """

    step: int
    attempt: int
    tier: str
    state: Any = field(repr=False)
    meta: dict[str, Any] = field(repr=False)
    damaged: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StepInfo:
    """Information about one checkpoint, which may be incomplete. `steps` returns a list of these.

    Attributes:
        step: The checkpoint's step, which is the number of completed training steps.
        attempt: Which start (launch) of the job saved the checkpoint, as a number.
        complete: True if the shards of all ranks can be read.
        sealed: True if all shards are on disk or in the bucket, and a marker file there records
            that the checkpoint is complete.
        in_lineage: True if `restore` may choose this checkpoint. It is False if a later start has
            abandoned the checkpoint, for example by a rollback.
        pinned: True if the checkpoint is pinned, so that rules such as `keep_last` never delete it.
        tiers: The tiers that hold at least a part of the checkpoint, with the nearest one first.
        metrics: The metrics that were passed to `save`. With several ranks, these are the lowest
            rank's metrics.
        tags: The tags that were passed to `save`. With several ranks, these are the lowest rank's
            tags.
    """

    step: int
    attempt: int
    complete: bool
    sealed: bool
    in_lineage: bool
    pinned: bool
    tiers: tuple[str, ...]
    metrics: dict[str, float] = field(default_factory=dict, hash=False)
    tags: tuple[str, ...] = ()


def resumable(steps: Iterable[StepInfo]) -> list[StepInfo]:
    """The checkpoints that a job could resume from."""
    return [info for info in steps if info.complete and info.in_lineage]
