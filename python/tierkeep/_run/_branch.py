"""`Branch`: a run that begins with a checkpoint of the tierkeep run that `resume_from` names.

That checkpoint takes the place of the run's own, so every way in restores it as it resumes.

# Invariants

- The parent is only read, and only while the branch has no checkpoint.
- All ranks take the same checkpoint, even if the parent is running.
- The first step is saved to all tiers. From then on the parent may be deleted.
"""

from __future__ import annotations

import logging
import os
import shlex

from tierkeep._base import _advice, _status
from tierkeep._base._facts import FINAL_MODEL
from tierkeep._base.settings._address import is_url, run_key
from tierkeep._run._session import Session
from tierkeep._state._script import Parent
from tierkeep._tierkeep import Found, Reader
from tierkeep._weights import _formats
from tierkeep.errors import CheckpointNotFoundError, InvalidError

logger = logging.getLogger("tierkeep")


def is_of_other_tool(source: str) -> bool:
    """Whether `resume_from` names files. If a run's folder has some, the newer step counts."""
    if is_url(source) or not os.path.exists(source):
        return False
    if not os.path.isdir(os.path.join(source, "attempts")):
        return True
    steps = [one.step for one in _formats.checkpoints(source)]
    if not steps or None in steps:
        return bool(steps)
    ours = Reader(source).latest_step()
    return ours is None or any(step is not None and step > ours for step in steps)


def _newest(reader: Reader) -> int | None:
    """The step that the run would resume from. A running job soon overwrites that one in RAM, so
    then this is the newest one on its disk or in its bucket.
    """
    step = reader.latest_step()
    if step is None or not reader.is_running():
        return step
    stored = (row["step"] for row in reader.steps() if row["sealed"] and row["in_lineage"])
    return max((one for one in stored if one <= step), default=step)


class Branch:
    """One rank's part. `step` is `resume_step`."""

    def __init__(self, session: Session, source: str, step: int | None) -> None:
        self._session, self._source, self._step = session, source, step
        #: The parent's tiers and its checkpoint, after `find`.
        self.reader: Reader | None = None
        self.found: Found | None = None

    def open(self) -> Reader:
        """The parent's tiers."""
        options = dict(self._session.storage_options or {}) if is_url(self._source) else {}
        return Reader(self._source, self._session.ram_dir, options)

    def find(self, *, read_only: bool) -> Found:
        """All ranks call this, unless `read_only`."""
        session = self._session
        if self.is_own_run():
            raise self.own_run_error()
        try:
            reader = self.open()
            step = _newest(reader) if self._step is None else self._step
            found = reader.choose_for(session.rank, step)
        except CheckpointNotFoundError as error:
            files = ". Download another tool's checkpoint first" if is_url(self._source) else ""
            raise CheckpointNotFoundError(
                f"resume_from={self._source!r} has no complete checkpoint: {error}{files}"
            ) from None
        rows = (row for row in (reader.steps() if self._step else ()) if row["step"] == self._step)
        if any(row["attempt"] == found.attempt and FINAL_MODEL in row["tags"] for row in rows):
            raise InvalidError(
                f"step {found.step} of {self._source} is its final model, and not a step of its "
                f"training: branch from step {found.step - 1}, or pass the run as init_from"
            )
        if not read_only:
            own = f"{found.step} {found.attempt}"
            if (agreed := session.handle.agree_on_init(own)) != own:
                found = reader.choose_for(session.rank, *map(int, agreed.split()))
            if session.is_first:
                _status.report(f"{session.name} branches from step {found.step} of {self._source}")
        self.reader, self.found = reader, found
        return found

    def report_own_best(self) -> None:
        """For a trainer that had a best model. Without a step, the user may mean to continue."""
        if self._step is None and self._session.is_first:
            logger.warning(
                "a branch chooses its best model only among its own steps. To continue the run "
                "with its best model instead, copy it with `tierkeep restore %s --all --to "
                "NEW_PATH`, and train there. For a branch, pass resume_step",
                shlex.quote(self._source),
            )

    def parent(self, step: int) -> Parent:
        """For the branch's checkpoints."""
        return Parent(run_key(self._source), step)

    def check(self, parent: Parent | None, step: int) -> None:
        """Raises if the run, which is at `step` and has this `parent`, is another branch."""
        if parent is None or parent.run != run_key(self._source):
            return
        if self._step not in (None, parent.step):
            raise InvalidError(
                f"{self._session.name} has branched from step {parent.step} of {self._source}, and "
                f"is at step {step}. To branch from step {self._step}, "
                f"{_advice.new_run(self._session.advisor.used)}"
            )

    def is_own_run(self) -> bool:
        return run_key(self._source) == run_key(self._session.name)

    def own_run_error(self) -> InvalidError:
        back = "" if self._step is None else f", or go back with {_advice.go_back(self._step)}"
        return InvalidError(
            f"resume_from names this run itself, {self._source}: give a branch a path of its own. "
            f"To continue this run, leave out resume_from{back}"
        )
