"""What becomes of a step that a script offers to its manager. A pure function."""

from __future__ import annotations

import enum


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
