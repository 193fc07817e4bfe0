"""Refuses a start that names a new checkpoint to train from, although the run has its own.

A restart repeats its command, so arguments such as `init_from` and Lightning's `ckpt_path` count
only until the run has a checkpoint. A name that the run has not had is no such repeat, unless the
script looks for the job's newest file at each start.

# Invariants

- Each checkpoint records the source that the run began with, and the one that was named last.
- A source is the same if its path is, or else its file name and a sample of its content.
- Only the first rank judges, because the others may see other files.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable

from tierkeep._base import _advice, _status
from tierkeep._run._session import Session
from tierkeep._state._script import Named, Record, Script
from tierkeep._weights import _formats
from tierkeep.errors import InvalidError

_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".safetensors", ".distcp")
_BLOCKS, _BLOCK_BYTES = 16, 4096


class Sources:
    """The named checkpoints of one Checkpointer."""

    def __init__(self, session: Session, script: Script) -> None:
        self._session, self._script = session, script
        #: Describes an `init_from` whose file has changed since the run began with it.
        self.edits: list[str] = []

    def begin_with(self, path: str) -> None:
        """The job loads `path`."""
        named = self._script.named
        self._script.record_named(named._replace(first=[*named.first, *self._describe(path)]))

    def skip(
        self,
        option: str,
        path: str,
        step: int,
        record: Record | None,
        is_newest: Callable[[], bool],
    ) -> None:
        """The job resumes from the run's `step`, which has this `record`, and not from `path`.

        Args:
            option: the argument that names `path`.
            is_newest: whether `path` is the newest file that the job has written itself.

        Raises:
            InvalidError: `path` is newly named.
        """
        session, earlier, self.edits = self._session, record.named if record else None, []
        self._script.continue_record(record)
        if earlier is not None and _checksum(_normal(path)) in earlier.first + earlier.last:
            # Only this source has no reason to change while the job runs.
            if option == "init_from" and len(earlier.first) > 1:
                described = self._describe(path)
                if not {*described} <= {*earlier.first, *earlier.last}:
                    self.edits = [f"the content of init_from={path!r}"]
                    self._script.record_named(self._script.named._replace(last=described))
            return
        described = self._describe(path)
        is_repeat = earlier is not None and not set(described).isdisjoint(
            earlier.first + earlier.last
        )
        if session.rank == 0 and not is_repeat:
            text = f"{session.name} is at step {step}, so the job would not load {option}={path!r}"
            if earlier is not None and not is_newest():
                with session.advisor.applied():
                    remedy = _advice.new_run(session.advisor.used)
                raise InvalidError(
                    f"{text}, which no earlier start has named. To train from it, {remedy}. To "
                    f"resume from step {step}, leave out {option}"
                )
            _status.report(f"the run's own step {step} takes the place of {option}={path!r}")
        self._script.record_named(self._script.named._replace(last=described))

    def _describe(self, path: str) -> list[str]:
        content = _content(_normal(path)) if self._session.rank == 0 else None
        return [_checksum(_normal(path)), *([content] if content else [])]


def is_newest_of_job(path: str, earlier: Named, step: int, saved_unix_ms: int) -> bool:
    """For a script that still writes files of its own, and passes the newest as `resume_from`. Such
    files have no mark, so their times must show that the job has written to their folder: before it
    saved `step`, or in the steps that it has trained since.
    """
    files = _formats.checkpoints(os.path.dirname(path))
    began = earlier.began_unix_ms

    def is_of_job(file: _formats.Checkpoint) -> bool:
        may_be_later = file.step is None or file.step >= step
        until = saved_unix_ms + (saved_unix_ms - began if may_be_later else 0)
        return began <= os.path.getmtime(file.path) * 1000 <= until

    with contextlib.suppress(OSError, ValueError):
        newest = max((one.path for one in files), key=os.path.getmtime), files[-1].path
        return path in newest and any(map(is_of_job, files))
    return False


def _normal(path: str) -> str:
    return path.rstrip("/") if "://" in path else os.path.abspath(path)


def _content(path: str) -> str | None:
    """A checksum of the name, and of some blocks of the file or of the folder's largest file."""
    with contextlib.suppress(OSError, ValueError):
        file = path
        if os.path.isdir(path):
            names = sorted(name for name in os.listdir(path) if name.endswith(_SUFFIXES))
            file = max((os.path.join(path, name) for name in names), key=os.path.getsize)
        if not os.path.isfile(file):
            return None
        size = os.path.getsize(file)
        with open(file, "rb") as opened:
            last = max(size - _BLOCK_BYTES, 0)  # A file of torch ends with checksums of its parts.
            starts = (last * index // _BLOCKS for index in range(_BLOCKS + 1))
            blocks = [os.pread(opened.fileno(), _BLOCK_BYTES, start) for start in starts]
        return _checksum(f"{os.path.basename(path)} {size} ", *blocks)
    return None


def _checksum(text: str, *blocks: bytes) -> str:
    return hashlib.sha256(os.fsencode(text) + b"".join(blocks)).hexdigest()[:16]
