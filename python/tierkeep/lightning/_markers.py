"""Markers: small files that name a checkpoint of a run, at the paths that Lightning chooses.

Lightning checks whether such a path exists, and links, lists and removes it. A marker is JSON, so
that no program takes it for a file of torch. If it is in the directory of its run, it names the run
by a relative path, so that both can be moved together.

A note lists the changes of markers that are not finished yet (`_changes`).
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

from tierkeep._base import _files
from tierkeep._tierkeep import is_url, parse_address
from tierkeep.errors import InvalidError
from tierkeep.lightning import _host

_VERSION = 1
_KEY = "tierkeep.lightning"
_NOTE = "tierkeep.lightning.pins"

# A marker is far smaller. A larger file is something else.
_BYTES_MAX = 64 * 1024


class Marker(NamedTuple):
    """The checkpoint that a path names."""

    run: str
    step: int
    attempt: int


class Change(NamedTuple):
    """A path whose marker is written or removed."""

    path: str
    #: The steps that are pinned for this path.
    steps: list[int]
    #: The change is final once this step is in the most durable tier.
    step: int
    removes: bool = False

    @property
    def is_lost(self) -> bool:
        """Whether the path names a step that was lost, and that has no pin."""
        return self.removes and not self.steps


def run_of(path: str | os.PathLike[str], destination: str | os.PathLike[str] | None) -> str:
    """The run for a checkpoint that Lightning saves at `path`."""
    if destination is not None:
        given = parse_address(destination)
        return given if is_url(given) else os.path.abspath(given)
    return _join(_directory(os.fspath(path)), "tierkeep")


def read(path: str | os.PathLike[str]) -> Marker | None:
    """The marker at `path`; None if there is none."""
    at = os.fspath(path)
    record = _read(at, _KEY)
    if record is None:
        return None
    run = record["run"] if record["absolute"] else _join(_directory(at), record["run"])
    return Marker(run, int(record["step"]), int(record["attempt"]))


def write(path: str | os.PathLike[str], marker: Marker) -> None:
    """Writes a marker to `path`. The file appears with its whole content."""
    at = os.fspath(path)
    start = _join(_directory(at), "")
    inside = marker.run.startswith(start)
    record = {
        _KEY: _VERSION,
        "run": marker.run.removeprefix(start) if inside else marker.run,
        "absolute": not inside,
        "step": marker.step,
        "attempt": marker.attempt,
    }
    _write(at, record)


# -- notes -----------------------------------------------------------------------------------


def note_of(run: str, path: str | os.PathLike[str]) -> str:
    """The path of the note about changes. It is beside the run. If the run is in a bucket and
    `path` is not, it is beside `path`, because nothing else here writes to a bucket.
    """
    at = os.fspath(path)
    if is_url(run) and "://" not in at:
        return _join(_parent(at), run.rstrip("/").rpartition("/")[2] + ".pins")
    return run.rstrip("/") + ".pins"


def read_note(note: str) -> list[Change]:
    """The changes that are not finished yet, oldest first."""
    record = _read(note, _NOTE)
    rows = [] if record is None else record.get("changes", [record])
    return [
        Change(
            row["path"] if row["absolute"] else _join(_parent(note), row["path"]),
            [int(step) for step in row["steps"]],
            int(row.get("step", -1)),
            bool(row.get("removes")),
        )
        for row in rows
    ]


def write_note(note: str, changes: list[Change]) -> None:
    """Replaces the note, or removes it if there are no changes. If possible, the note names paths
    relative to itself, as a marker does with its run.
    """
    if not changes:
        _host.get_filesystem(note).rm(note)
        return
    start = _join(_parent(note), "")
    rows = [
        change._replace(path=change.path.removeprefix(start))._asdict()
        | {"absolute": not change.path.startswith(start)}
        for change in changes
    ]
    _write(note, {_NOTE: _VERSION, "changes": rows})


def absolute(path: str) -> str:
    """`path` as a `Change` has it."""
    return path if "://" in path else _join(_parent(path), os.path.basename(path))


# -- markers and notes -----------------------------------------------------------------------


def _read(at: str, key: str) -> dict[str, Any] | None:
    files = _host.get_filesystem(at)
    if not files.isfile(at) or (key == _KEY and files.size(at) > _BYTES_MAX):
        return None
    with files.open(at, "rb") as file:
        data = file.read()
    if not data.startswith(b"{"):
        return None
    try:
        record: Any = json.loads(data)
    except ValueError:
        return None
    if not isinstance(record, dict) or key not in record:
        return None
    if record[key] != _VERSION:
        raise InvalidError(
            f"{at} is from a newer tierkeep (version {record[key]}): upgrade tierkeep"
        )
    return record


def _write(at: str, record: dict[str, Any]) -> None:
    text = json.dumps(record) + "\n"
    files = _host.get_filesystem(at)
    if "://" in at:
        files.pipe(at, text.encode())
        return
    if os.path.islink(at):
        os.unlink(at)
    directory = Path(os.path.abspath(at)).parent
    directory.mkdir(parents=True, exist_ok=True)
    _files.replace(Path(at), text)
    _files.sync(directory)


def _parent(path: str) -> str:
    """The directory that contains `path` itself, even if `path` is a link."""
    if "://" in path:
        return path.rpartition("/")[0]
    return os.path.realpath(os.path.dirname(os.path.abspath(path)))


def _directory(path: str) -> str:
    if "://" in path:
        return path.rpartition("/")[0]
    # For a link, this is the directory of its target.
    return os.path.dirname(os.path.realpath(path))


def _join(directory: str, name: str) -> str:
    return f"{directory.rstrip('/')}/{name}"
