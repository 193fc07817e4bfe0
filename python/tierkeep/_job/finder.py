"""`Finder`: the part of a restore that `Job` and the open runs of `storage.py` have in common."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

from tierkeep._base._advice import WayIn
from tierkeep._base.settings._checks import flag
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._request import Request
from tierkeep._run import _rollback
from tierkeep._run._branch import is_of_other_tool
from tierkeep._run._restorer import Part, fill
from tierkeep._state._script import split_record
from tierkeep._tierkeep import Found, Reader
from tierkeep.errors import InvalidError, TierkeepError

#: How each way in continues from another tool's checkpoint.
_OTHER_LOADS = {
    WayIn.ACCELERATE: "let Accelerate load it: call accelerator.load_state(path) if "
    "keeper.restore() returns None, and count the steps on from that checkpoint's step",
    WayIn.TRAINER: "let the trainer load it, as in "
    "trainer.train(resume_from_checkpoint=keeper.newest(trainer) or path)",
}


class Finder:
    """Chooses a checkpoint at one time, and reads it at another."""

    def __init__(self, ckpt: HasParts) -> None:
        self._parts = parts_of(ckpt)
        self._session, self._restorer, self._schedule, self._saver, self._closer = self._parts

    def reader(self, found: Found | None = None) -> Reader:
        """Reads any checkpoint of the run, or of the parent if `found` is that of a branch's start.
        This takes the rank.
        """
        branch = self._restorer.branch
        if branch is not None and branch.reader is not None and self._restorer.is_parent(found):
            return branch.reader
        return self._session.handle.reader()

    def find(
        self,
        step: int | None = None,
        attempt: int | None = None,
        *,
        rollback: bool = False,
        rollback_to: _rollback.Rollback | None = None,
        accept_older: bool | None = None,
        fresh: bool = False,
        may_branch: bool = False,
    ) -> Found | None:
        """The first half of `Checkpointer.restore`, for a framework that has no model yet: chooses
        a checkpoint with all ranks, and begins an attempt that resumes from it. With `may_branch`,
        the caller passes the result to `reader`.
        """
        source = self._restorer.resume_from
        if source is not None and is_of_other_tool(source):
            advice = _OTHER_LOADS.get(self._session.advisor.way_in, "let the framework load it")
            raise InvalidError(
                f"resume_from={source!r} is no tierkeep run, so only Checkpointer.restore loads "
                f"it. To continue from an old checkpoint, leave it out, and {advice}"
            )
        if source is not None and not may_branch:
            raise InvalidError(
                "this framework cannot branch with resume_from. Leave it out, and create the "
                f"branch with `tierkeep restore {source} --step N --to {self._session.name}`"
            )
        found = self._restorer.find(
            step,
            attempt,
            rollback=flag(rollback),
            rollback_to=rollback_to,
            accept_older=flag(accept_older),
            fresh=fresh,
        )
        if found is not None:
            # An integration may save without a `fill`, and then needs no readable checkpoint.
            with contextlib.suppress(TierkeepError):
                self._restorer.script.continue_record(split_record(found.tree)[1])
        return found

    @outside_inference_mode
    def fill_part(self, found: Found, state: Any, include: Iterable[str]) -> None:
        """Restores only the paths that `include` matches. The framework loads the rest."""
        session, request = self._session, Request(include=include)
        self._restorer.check(state, request)
        part = Part(found, state, self._restorer.restore_options(request))
        with session.advisor.applied():
            fill([part], session.run, session.settings["threads"])
