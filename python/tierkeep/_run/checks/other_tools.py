"""What `restore` logs about a new run, and about other tools' checkpoints in its folder."""

from __future__ import annotations

import logging
import os

from tierkeep._weights import _formats

logger = logging.getLogger("tierkeep")


def begins_new(destination: str, *, init_from: str | None = None) -> None:
    """Logs that a run begins at step 0."""
    if not warn_of_other_tools(destination, "training starts at step 0", init_from):
        logger.info("%s has no checkpoint yet: training starts at step 0", destination)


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


def warn_of_newer(destination: str, step: int) -> None:
    """Warns if another tool has written a step after `step` into the run's folder."""
    try:
        names = os.listdir(destination)
    except OSError:  # A bucket, or a folder that only the agent has.
        return
    for name in names:
        path = os.path.join(destination, name)
        if (_formats.step_in_name(name) or 0) > step and (tool := _formats.tool_of(path)):
            logger.warning(
                "the run resumes from tierkeep's step %d, but %s has written the newer %s. To "
                "continue from there, start a run in another folder with resume_from=%r",
                *(step, tool, name, destination),
            )
            return
