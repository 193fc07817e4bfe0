"""Recognises a model that the script has loaded from its own run, and so is no other experiment."""

from __future__ import annotations

import contextlib
import glob
from collections.abc import Sequence
from pathlib import Path

from tierkeep._base._facts import resumable
from tierkeep._job import inputs
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._run import _load
from tierkeep.errors import TierkeepError


def is_in_folder(source: str, output_dir: str, began_unix_ms: int) -> bool:
    """Whether a Trainer has written the model to this job's folder since the run began. The run may
    no longer have that step.
    """
    path = Path(source).resolve()
    with contextlib.suppress(OSError):
        is_new = (path / "training_args.bin").stat().st_mtime * 1000 >= began_unix_ms
        return is_new and Path(output_dir).resolve() in (path, path.parent)
    return False


def is_a_step(job: HasParts, names: Sequence[str], checksum: str) -> bool:
    """Whether the weights `names` have this `inputs.checksum` in one of the run's steps."""
    session = parts_of(job).session
    patterns = [f"model/{glob.escape(name)}" for name in names]
    for info in reversed(resumable(session.steps())) if names else ():
        which = info.step, info.attempt
        with contextlib.suppress(TierkeepError, KeyError):
            saved = _load.read(session.reader(), which, None, patterns, frozenset(), None, [])
            if inputs.checksum(saved["model"][name] for name in names) == checksum:
                return True
    return False
