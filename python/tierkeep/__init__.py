"""tierkeep saves the state of a training job to RAM in the time of a memcpy, and copies it to disk
while training continues.

    import tierkeep

    state = {"model": model, "optim": optimizer, "sched": scheduler, "rng": tierkeep.Rng()}
    with tierkeep.Checkpointer("/ckpt/llama-7b", every=50) as ckpt:
        found = ckpt.restore(state)
        for step in range(found.step if found else 0, total):
            train(state)
            ckpt.step(step + 1, state)

Start with `Checkpointer`.
"""

import os as _os

from tierkeep import progress
from tierkeep._checkpointer import Checkpointer
from tierkeep._events import Event
from tierkeep._facts import Restored, StepInfo
from tierkeep._load import latest_step, load, steps
from tierkeep._managers.public import attach
from tierkeep._rng import Rng
from tierkeep._tierkeep import Progress, Save
from tierkeep._tierkeep import __version__ as __version__
from tierkeep.errors import (
    BugError,
    CheckpointNotFoundError,
    CorruptError,
    DeadlineError,
    FencedError,
    InvalidError,
    MismatchError,
    TierkeepError,
    UnavailableError,
)

__all__ = [
    "BugError",
    "CheckpointNotFoundError",
    "Checkpointer",
    "CorruptError",
    "DeadlineError",
    "Event",
    "FencedError",
    "InvalidError",
    "MismatchError",
    "Progress",
    "Restored",
    "Rng",
    "Save",
    "StepInfo",
    "TierkeepError",
    "UnavailableError",
    "attach",
    "latest_step",
    "load",
    "progress",
    "steps",
]

if "_TIERKEEP_REHEARSAL" in _os.environ:
    from tierkeep._rehearse import hosts as _rehearsal

    _rehearsal.install()
