"""Warns if a start does not use a checkpoint: that of `init_from`, or another tool's."""

from __future__ import annotations

import logging
import os
from typing import Any

from tierkeep._restore._plan import RestoreOptions
from tierkeep._restore._request import Request
from tierkeep._run.checks.base import Check
from tierkeep._tierkeep import Found
from tierkeep._weights import _formats

logger = logging.getLogger("tierkeep")


class OtherTools(Check):
    """Only rank 0 looks at the folder."""

    def starting(self, *, has_restored: bool) -> None:
        run = self.facts.session.run
        if self.facts.session.rank != 0:
            return
        if not has_restored:
            warn_of_other_tools(run, "a new run starts")
        elif not warn_of_other_tools(run, "training starts at step 0", self.facts.init_from):
            logger.info("%s has no checkpoint yet: training starts at step 0", run)

    def resuming(self, found: Found, state: Any, request: Request, options: RestoreOptions) -> None:
        if self.facts.init_from is not None and request.include is not None:
            logger.warning(
                "this run has checkpoints of its own, so init_from has no effect, and "
                "include=%r leaves all else as the script has it: leave out include from now on",
                request.include,
            )
        run = self.facts.session.run
        # It may be a bucket, or a folder that only the agent has.
        for name in os.listdir(run) if self.facts.session.rank == 0 and os.path.isdir(run) else ():
            is_newer = (_formats.step_in_name(name) or 0) > found.step
            if is_newer and (tool := _formats.tool_of(os.path.join(run, name))):
                logger.warning(
                    "the run resumes from tierkeep's step %d, but %s has written the newer %s. To "
                    "continue from there, start a run in another folder with resume_from=%r",
                    *(found.step, tool, name, run),
                )
                return


def warn_of_other_tools(destination: str, result: str, init_from: str | None = None) -> bool:
    """Warns if the folder of a run without checkpoints has those of another tool, except the one
    that `init_from` names. Returns whether it has.
    """
    found = _formats.checkpoints(destination.removeprefix("file://"), depth=2)
    found = [one for one in found if init_from not in (one.path, one.path.rpartition("/")[0])]
    if found:
        logger.warning(
            "%s has no checkpoint of tierkeep, so %s. But it has %s, written by %s. To continue "
            "from there, use Checkpointer(..., resume_from=%r), or init_from= for the weights only",
            destination,
            result,
            found[-1].path.rpartition("/")[2],
            found[-1].tool,
            found[-1].path,
        )
    return bool(found)
