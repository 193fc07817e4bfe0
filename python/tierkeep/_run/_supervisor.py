"""What the process that has started this one will do if it fails: torchrun, or `tierkeep run`.

`tierkeep run` passes its plan in a variable, and reads reports from a folder. Each open rank leaves
a file there, so that the command can store its newest step (`node-agent/src/run/last_copies.rs`).
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tierkeep._base.settings._address import run_key

_numbers = itertools.count()


def plan() -> dict[str, Any]:
    """The plan of `tierkeep run`. Empty without that command."""
    found: dict[str, Any] = json.loads(os.environ.get("_TIERKEEP_ATTACH") or "{}")
    return found


def reports() -> Path | None:
    """Its folder, if the command runs on this node and is new enough to store steps."""
    given = plan()
    is_here = "restarts_left" in given and os.path.isdir(given["reports"])
    return Path(given["reports"]) if is_here else None


def will_restart(env: Mapping[str, str]) -> bool:
    """Whether a failed rank is started again on this node, where its RAM and its agent wait."""
    restarts = env.get("TORCHELASTIC_RESTART_COUNT", "")
    limit = env.get("TORCHELASTIC_MAX_RESTARTS", "")
    if restarts.isdecimal() and limit.isdecimal() and int(restarts) < int(limit):
        return True
    return reports() is not None and plan()["restarts_left"] > 0


class OpenRank:
    """The report of one rank."""

    def __init__(self) -> None:
        self._file: Path | None = None

    @property
    def is_reported(self) -> bool:
        """Whether `tierkeep run` stores this rank's newest step before it exits."""
        return self._file is not None

    def report(self, settings: Mapping[str, Any], options: object, agent_dir: str | None) -> None:
        """`options` are those of the bucket, and `agent_dir` belongs to the job's own agent."""
        self.withdraw()
        folder = reports()
        if folder is None:
            return
        destination = os.fsdecode(settings["destination"])
        run = settings.get("object") or destination
        keeper: dict[str, Any]
        if agent_dir is not None:
            keeper = {"agent": agent_dir}
        elif settings["agent"] is None and _is_named(run, options):
            ram_root = os.path.dirname(os.fsdecode(settings["ram_dir"]))
            keeper = {"ram": {"destination": destination, "ram_root": ram_root}}
        else:
            return  # An installed agent outlives the job.
        file = folder / f"rank-{os.getpid()}-{next(_numbers)}"
        with contextlib.suppress(OSError):  # The rank then waits for its own copies.
            file.write_text(json.dumps(keeper))
            self._file = file

    def withdraw(self) -> None:
        """The rank has stored its last step."""
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                file.unlink()


def _is_named(run: str, options: object) -> bool:
    """Whether the command line has this run, and the options to reach it."""
    named = plan()["options"]
    has_options = not options or options == named.get("storage_options")
    return has_options and run_key(run) == run_key(named["destination"])
