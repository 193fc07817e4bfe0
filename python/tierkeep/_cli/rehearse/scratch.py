"""The scratch runs of a rehearsal, and the folder through which its processes communicate.

A scratch run is beside the real one, so that it tests the same disk or bucket. It is registered in
the folder before its first byte is written, and the command removes all that are registered.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import shutil
import tempfile
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tierkeep import _tierkeep
from tierkeep._base.settings._address import is_url
from tierkeep._tierkeep import parse_path
from tierkeep.errors import InvalidError, TierkeepError

#: The environment variable with the `Plan` of this start, as JSON.
PLAN = "_TIERKEEP_REHEARSAL"
PREFIX = "tierkeep-rehearsal-"


class Plan(NamedTuple):
    """What the command asks of one start."""

    #: In shared memory and private to the user, because it may hold a bucket's credentials.
    folder: str
    pid: int
    number: int
    at: int | None
    steps: int | None
    #: For a resume: the last step to report, and the runs of each rank. `at` is the checkpoint.
    last: int | None = None
    runs: Mapping[str, list[str]] = {}

    @property
    def ram_dir(self) -> str:
        return os.path.join(self.folder, "ram")

    @property
    def events(self) -> Path:
        return Path(self.folder, f"events-{self.number}")


@functools.cache
def plan() -> Plan:
    return Plan(*json.loads(os.environ[PLAN]))


def report(kind: str, **facts: Any) -> None:
    """Sends an event to the command."""
    with plan().events.open("ab", buffering=0) as file:
        file.write(json.dumps({"kind": kind, "pid": os.getpid(), **facts}).encode() + b"\n")


def refusal(text: str) -> InvalidError:
    """An error that also ends the rehearsal, because the script may catch it."""
    with contextlib.suppress(OSError):
        report("error", text=text)
    return InvalidError(text)


def agree(name: str, proposal: Any) -> Any:
    """The first proposal that any process has made under this name."""
    path = Path(plan().folder, name)
    if not path.exists():
        staged = path.with_name(uuid.uuid4().hex)
        staged.write_text(json.dumps(proposal))
        with contextlib.suppress(FileExistsError):
            os.link(staged, path)
    return json.loads(path.read_text())


def is_scratch(path: Any) -> bool:
    return os.path.basename(plan().folder) in os.fsdecode(path)


def _identity(run: str) -> tuple[str, str]:
    """The same path for all spellings of `run`, and the name under which it is registered."""
    path = run.removeprefix("file://")
    path = path.rstrip("/") if is_url(path) else os.path.realpath(parse_path(path))
    return path, "run-" + hashlib.sha256(os.fsencode(path)).hexdigest()[:12]


def for_writing(real: Any, options: Mapping[str, str] | None = None, is_cache: bool = False) -> str:
    """The scratch run for `real`. `is_cache`: it is the disk tier of a run in a bucket."""
    run = os.fsdecode(real)
    if is_scratch(run):
        return run
    if not os.path.isdir(plan().folder):
        raise InvalidError("tierkeep rehearse has ended, or runs on another machine")
    path, key = _identity(run)
    parent, _, name = path.rpartition("/")
    if parent.endswith(":/"):
        raise refusal(f"{run} leaves no room for a scratch run beside it: use {run}/NAME")
    if not is_url(path):
        parent = str(next((one for one in Path(path).parents if one.is_dir()), "/"))
        if os.path.ismount(path) or (os.access(path, os.W_OK) and not os.access(parent, os.W_OK)):
            parent = tempfile.gettempdir()
    root = os.path.join(parent, f"{os.path.basename(plan().folder)}-{key}")
    # The script may have set these itself, and the command needs them to remove the run.
    variables = {k: v for k, v in os.environ.items() if k.startswith(("AWS_", "GOOGLE_", "AZURE_"))}
    place = {"root": root, "is_cache": is_cache, "options": dict(options or {})}
    root = agree(key, {**place, "variables": variables if is_url(path) else {}})["root"]
    if not is_url(root):
        os.makedirs(root, exist_ok=True)
    return f"{'file://' * run.startswith('file://')}{root}/{name}"


def for_reading(run: str, lists: bool = False) -> str:
    """The scratch run, if the script saves to `run`. Otherwise `run` itself, which may be a teacher
    model. But to a caller that `lists` steps it looks empty, because scripts ask for their newest
    step before they first save.
    """
    if is_scratch(run) or Path(plan().folder, _identity(run)[1]).exists():
        return for_writing(run)
    if not lists:
        return run
    return f"{run.rstrip('/')}-{os.path.basename(plan().folder)}"


def copies(folder: str) -> Path:
    """The folder for the copies of existing files, which may be too large for shared memory."""
    return Path(os.path.realpath(tempfile.gettempdir()), f"{os.path.basename(folder)}-files")


def registered(folder: str) -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in sorted(Path(folder).glob("run-*"))]


def remove(place: dict[str, Any]) -> str | None:
    """Removes a registered scratch run. Returns the reason if that failed."""
    root = place["root"]
    try:
        if is_url(root):
            os.environ.update(place["variables"])
            _tierkeep.remove_rehearsal(root, place["options"])
        elif os.path.exists(root):
            shutil.rmtree(root)
    except (OSError, TierkeepError) as error:
        return f"could not remove the scratch run {root}: {error}"
    return None
