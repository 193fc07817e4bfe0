"""tierkeep saves the state of a training job to RAM in the time of a memcpy, and copies it to disk
while training continues.

    import tierkeep

    state = {"model": model, "optim": optimizer, "sched": scheduler}
    with tierkeep.Checkpointer("/ckpt/llama-7b") as ckpt:
        for step, batch in ckpt.loop(state, total, data=loader):
            train(state, batch)

Start with `Checkpointer`.
"""

import os as _os

from tierkeep import progress
from tierkeep._attached.public import attach
from tierkeep._base._facts import Restored, StepInfo
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.loop.loop import Loop
from tierkeep._run._events import Event
from tierkeep._run._load import latest_step, load, steps
from tierkeep._run._remove import Removed, remove
from tierkeep._state._rng import Rng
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
    "Loop",
    "MismatchError",
    "Progress",
    "Removed",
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
    "remove",
    "steps",
]

if "_TIERKEEP_REHEARSAL" in _os.environ:
    from tierkeep._cli.rehearse import hosts as _rehearsal

    _rehearsal.install()
