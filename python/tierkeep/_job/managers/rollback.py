"""Going back, for a framework that has steps of its own: by `tierkeep run --rollback-to`, or from
a step with NaN or infinity.

# Invariants

- Nothing changes unless the run or the framework has the requested step.
- The framework's later steps leave its folder before the run goes back, because it would resume
  from them, and decline to save older ones. After a kill in between, the request is still pending.
- They are renamed, and never deleted. A bucket has no atomic rename, so there the user moves them.
  Nobody waits for a start that goes back by itself, so that one records them as abandoned.
- Only the folder that the run names is changed. Another may have pretrained weights.
- A local folder gets a mark before its first new step. So the new steps stay in place even if the
  run loses its own record of the request.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
from pathlib import Path

from tierkeep._base import _status
from tierkeep._base._facts import resumable
from tierkeep._base.settings._address import is_url
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.managers.base import Manager
from tierkeep._job.native import RollbackPoint
from tierkeep._job.parts import parts_of
from tierkeep._run._rollback import Rollback, log_repeat
from tierkeep.errors import CheckpointNotFoundError, InvalidError

logger = logging.getLogger("tierkeep")

#: The folder for the later steps and the marks, inside the manager's.
_ASIDE = "abandoned"


class ManagerSteps:
    """The steps of a manager, for `Job.choose`. `Pending` carries out a request before that."""

    def __init__(self, manager: Manager, *, needs_native: bool) -> None:
        self._manager = manager
        self._needs_native = needs_native

    def abandon_after(self, back: RollbackPoint) -> list[int]:
        manager = self._manager
        later = [number for number in manager.native_steps() if number > back.step]
        if self._needs_native:
            logger.warning(
                "this job has several checkpoint managers, which resume from their own newest "
                "steps: to go back, move the steps after %d out of each one's folder",
                back.step,
            )
            return later
        if not is_url(manager.folder):
            with contextlib.suppress(OSError):  # The warning names what is left.
                while later:
                    _move_aside(manager, manager.name_of(later[-1]))
                    later.pop()
        if later:
            logger.warning(
                "the steps %s in %s are abandoned, but tierkeep cannot move them. The job does not "
                "resume from them, but other tools may, and the framework may not save those steps "
                "again: move them out of that folder",
                *(later, manager.folder),
            )
        return later

    def newest(self, has_changed: bool) -> int | None:
        if has_changed:
            self._manager.reload()
        return self._manager.newest_native()


def was_moved_aside(manager: Manager, name: str) -> bool:
    """Whether a rollback has taken the native step of this name out of the manager's folder."""
    is_in_place = os.path.lexists(os.path.join(manager.folder, name))
    return not is_in_place and os.path.lexists(os.path.join(manager.folder, _ASIDE, name))


def _move_aside(manager: Manager, name: str) -> None:
    target = os.path.join(manager.folder, _ASIDE, name)
    while os.path.lexists(target):
        target += "+"
    manager.make_folder(_ASIDE)
    os.rename(os.path.join(manager.folder, name), target)
    _status.report(f"moved the abandoned checkpoint {name} to {target}")


class Pending:
    """A request that the run has not recorded. All ranks call each method."""

    def __init__(self, request: Rollback, ckpt: Checkpointer) -> None:
        self._request = request
        self._step = request.step
        self._ckpt = ckpt
        self._session, self._restorer, *_ = parts_of(ckpt)

    def clear_folder(self, manager: Manager, newest: int, *, needs_native: bool) -> Rollback:
        """Moves the later native steps aside. Returns the request for the run, which is at
        `newest`.
        """
        if needs_native:
            raise InvalidError(
                "--rollback-to does not apply to a job with several checkpoint managers: move the "
                f"steps after {self._step} out of each one's folder, and start without the flag"
            )
        is_native = self._session.decide(None, lambda _: self._clear(manager, newest))
        manager.reload()
        if self._has_later_steps(manager):  # Another node may have a folder of its own.
            raise self._left_to_user(manager, "a node still has them")
        return self._request._replace(is_native=is_native)

    def leave_folder(self, manager: Manager) -> None:
        """For a manager that the run does not belong to."""
        if self._has_later_steps(manager) and self._ckpt.rank == 0:
            logger.warning(
                "--rollback-to leaves the steps after %d in %s, because tierkeep has saved no step "
                "of that manager. To go back there, move them out of that folder",
                *(self._step, manager.folder),
            )

    def begin_training(self, manager: Manager, loaded: int | None) -> None:
        """Before the first new step is saved, which continues step `loaded`."""

        def mark(_: object) -> None:
            if self._is_marked(manager):
                return
            if loaded is not None and loaded > self._step:
                raise self._left_to_user(manager, f"the job has loaded step {loaded}")
            if not is_url(manager.folder):
                manager.make_folder(_ASIDE)
                self._mark(manager).touch()

        self._session.decide(None, mark)
        self._restorer.script.record_rollbacks([str(self._request)])

    def _clear(self, manager: Manager, newest: int) -> bool:
        """Returns whether the job needs a native step, because the run lacks the requested one."""
        ours = {info.step for info in resumable(self._ckpt.steps())}
        if self._is_marked(manager):
            return self._step not in ours
        native = manager.native_steps()
        kept = ours.union(native)
        if self._step not in kept and 0 < self._step < max([newest, *native]):
            raise CheckpointNotFoundError(
                f"neither tierkeep nor {manager.folder} has step {self._step}: give --rollback-to "
                f"0 or one of {sorted(kept)}"
            )
        later = [step for step in native if step > self._step]
        if later and is_url(manager.folder):
            raise self._left_to_user(manager, f"tierkeep cannot rename {later} in a bucket")
        for step in later:
            self._move_aside(manager, manager.name_of(step))
        return self._step in native and self._step not in ours

    def _move_aside(self, manager: Manager, name: str) -> None:
        try:
            _move_aside(manager, name)
        except OSError as error:
            raise self._left_to_user(manager, f"renaming has failed ({error})") from error

    def _has_later_steps(self, manager: Manager) -> bool:
        """Whether a rank sees native steps that the request should abandon."""

        def judge(newest: list[int | None]) -> bool:
            is_ahead = max(step or 0 for step in newest) > self._step
            if is_ahead and self._is_marked(manager):
                log_repeat(self._request, {str(self._request)})
                return False
            return is_ahead

        return bool(self._session.decide(manager.newest_native, judge))

    def _mark(self, manager: Manager) -> Path:
        checksum = hashlib.sha256(os.fsencode(str(self._request))).hexdigest()[:16]
        return Path(manager.folder, _ASIDE, f".tierkeep-rollback-{checksum}")

    def _is_marked(self, manager: Manager) -> bool:
        return not is_url(manager.folder) and self._mark(manager).exists()

    def _left_to_user(self, manager: Manager, why: str) -> InvalidError:
        return InvalidError(
            f"--rollback-to must abandon the steps after {self._step} in {manager.folder}, but "
            f"{why}: move them out of that folder, and start the same command again"
        )
