"""Remembers in the user's home on which nodes' own disks a run was saved last.

A job's own agents know only that job's nodes. If the scheduler gives the next job other ones, the
home is the only place where they can learn that the run is not new, or has gone on elsewhere.
`tierkeep rm` deletes the record. It never overrules the steps of a shared folder.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
from pathlib import Path

from tierkeep._base._advice import some
from tierkeep._base._files import read, replace
from tierkeep._base.settings._checks import switch
from tierkeep._cluster.nodes.place import Place
from tierkeep._tierkeep import is_local_folder, parse_path
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")


def _file(run: str) -> Path:
    state = os.environ.get("TIERKEEP_STATE_DIR") or "~/.local/state/tierkeep"
    with contextlib.suppress(InvalidError):  # A container's user may have no home.
        state = parse_path(state)
    return Path(state, "nodes", hashlib.sha256(os.fsencode(run)).hexdigest()[:16] + ".json")


def exists(run: str) -> bool:
    return os.path.exists(_file(run))


def remember(run: str, hosts: dict[str, str]) -> None:
    """`hosts` has the host of each folder id."""
    try:
        _file(run).parent.mkdir(parents=True, exist_ok=True)
        replace(_file(run), json.dumps({"run": run, "hosts": hosts}))
    except OSError as error:
        logger.warning(
            "could not record the nodes of %s (%s), so a job on other nodes would start at step 0: "
            "set TIERKEEP_STATE_DIR to a folder that all nodes share",
            run,
            error,
        )


def forget(run: str) -> None:
    with contextlib.suppress(OSError):
        _file(run).unlink()


def refusal(places: list[Place], *, is_shared: bool = False) -> str | None:
    """Why a job on these nodes would miss the run's newest checkpoints, if it would. `is_shared`:
    several nodes have seen each other's files in the run's folder.
    """
    run = places[0].path
    try:
        hosts: dict[str, str] = json.loads(read(_file(run)) or "")["hosts"]
    except (ValueError, KeyError):
        return None
    if any(place.folder_id in hosts for place in places):
        return None
    names = sorted({*hosts.values()})
    has_steps = any(Path(run).glob("0*/*/rank-*.json"))
    if has_steps and (is_shared or not is_local_folder(run)):
        logger.warning(
            "%s resumes from the shared folder, and skips what a start has saved under this path "
            "on the local disks of %s: check that the folder is mounted there",
            *(run, some(names, 8)),
        )
        return None
    has_older = any(place.folder_id for place in places)
    if has_older and switch("TIERKEEP_ACCEPT_OLDER", default=False):
        logger.warning("the restore skips newer steps of %s on %s", run, some(names, 8))
        return None
    older = "set TIERKEEP_ACCEPT_OLDER=1" if has_older else f"delete {_file(run)}"
    advice = f"Run it there (Slurm: --nodelist={','.join(names)})"
    if {*names} <= {place.host for place in places}:
        advice = "Unless the run was deleted, check that they are mounted and were not wiped"
    return (
        f"{run} was last saved on the local disks of {some(names, 8)}, and this job finds it on "
        f"none of those disks. {advice}. To start at step 0, run `tierkeep rm --force {run}`. To "
        f"resume from what this job's nodes have, {older}. A run in a bucket or a "
        "shared folder can move to any nodes"
    )
