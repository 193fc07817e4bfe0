"""Which step a start resumes, and what becomes of a step that a script offers. Pure functions."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence


def resumes_ours(
    ours: int,
    native: Sequence[int | None],
    *,
    is_native: bool,
    needs_native: bool,
    abandoned: Collection[int] = (),
) -> bool:
    """Whether the job resumes from tierkeep's step `ours`.

    Args:
        native: the newest native step that each rank sees. One that a rank lacks cannot be loaded.
        is_native: the framework was given the same state. Otherwise its step of that number may
            have other weights, such as the averaged ones of a final save.
        needs_native: other managers have parts of the state, and only at native steps.
        abandoned: the native steps that the run has gone back from, and that are still in place.
    """
    if not needs_native and any(step in abandoned for step in native):
        return True
    common = min(-1 if step is None else step for step in native)
    if ours == common:
        return is_native
    return ours > common and not needs_native


class Offer(enum.Enum):
    #: The step continues the run.
    NEW = enum.auto()
    #: The run has reached exactly this step.
    AGAIN = enum.auto()
    #: The script has loaded an older step, and trained on from there.
    ROLLBACK = enum.auto()
    #: The script has loaded nothing that this step continues. It must not replace the run.
    BEHIND = enum.auto()


def classify(step: int, newest: int | None, loaded: int | None) -> Offer:
    """`newest`: how far the run has got. `loaded`: what the script loaded after its last step."""
    if newest is None or step > newest:
        return Offer.NEW
    if loaded is not None and loaded < step:
        return Offer.ROLLBACK
    return Offer.AGAIN if step == newest else Offer.BEHIND
