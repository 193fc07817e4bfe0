"""Writes and removes the markers of a run, and keeps its pins in step with them.

Each change is recorded in a note before it begins, and stays there until its step is in the most
durable tier. Only then does the replaced checkpoint lose its pin, and a removed file disappear.
The next process finishes the changes of a killed one, or undoes those whose step was lost.
"""

from __future__ import annotations

import contextlib
import os

from tierkeep._job.storage import OpenRun
from tierkeep.errors import CheckpointNotFoundError
from tierkeep.lightning import _host, _markers
from tierkeep.lightning._markers import Change, Marker


def write(run: OpenRun, note: str, path: str, marker: Marker, before: Marker | None) -> None:
    """Makes `path` name `marker`. `before` is the checkpoint of the same run that it names now."""
    path = _markers.absolute(path)
    changes = _markers.read_note(note)
    is_lost = any(change.path == path and change.is_lost for change in changes)
    steps = [marker.step] if before is None or is_lost else [marker.step, before.step]
    changes = [one._replace(removes=False) if one.path == path else one for one in changes]
    _markers.write_note(note, [*changes, Change(path, steps, marker.step)])
    run.ckpt.pin(marker.step)
    _markers.write(path, marker)
    settle(run, note)


def remove(run: OpenRun, note: str, path: str, marker: Marker) -> None:
    """Removes `path`, which names `marker`, once the newest save can take its place."""
    path = _markers.absolute(path)
    changes = _markers.read_note(note)
    if not any(change.path == path and change.is_lost for change in changes):
        newest = run.newest_step
        successor = newest if run.has_begun and newest > marker.step else -1
        _markers.write_note(note, [*changes, Change(path, [marker.step], successor, removes=True)])
    settle(run, note)


def is_unfinished(path: str, marker: Marker) -> bool:
    """Whether `marker` was written to `path`, and its step is not known to have become durable."""
    changes = _markers.read_note(_markers.note_of(marker.run, path))
    return (_markers.absolute(path), marker.step) in {(one.path, one.step) for one in changes}


def settle(run: OpenRun, note: str) -> None:
    """Finishes the changes whose step is in the most durable tier."""
    durable = run.durability.durable_step()
    changes = _markers.read_note(note)
    due = [change for change in changes if change.step <= durable]
    waiting = [change for change in changes if change.step > durable]
    for change in due:
        if change.removes:
            _host.TorchCheckpointIO().remove_checkpoint(change.path)
        named = _markers.read(change.path)
        needed = {step for other in waiting if other.path == change.path for step in other.steps}
        for step in change.steps:
            if step not in needed and (named is None or named.step != step):
                with contextlib.suppress(CheckpointNotFoundError):  # Both are gone already.
                    run.ckpt.unpin(step)
    if due:
        _markers.write_note(note, waiting)


def undo_lost(run: OpenRun, note: str) -> None:
    """Undoes the changes whose step the run does not have. Call it before each save, which may get
    the number of a lost step.
    """
    changes = _markers.read_note(note)
    newest = run.newest_step
    lost = [change for change in changes if change.step > newest and not change.is_lost]
    if not lost:
        return
    kept = [change for change in changes if change not in lost]
    attempts = {it.step: it.attempt for it in run.lineage()}
    for path in sorted({change.path for change in lost if not change.removes}):
        steps = {step for change in lost if change.path == path for step in change.steps}
        named = None if os.path.islink(path) else _markers.read(path)
        if named is None or named.step not in steps:
            continue
        if (before := max(steps & attempts.keys(), default=None)) is not None:
            _markers.write(path, named._replace(step=before, attempt=attempts[before]))
        else:
            # A link such as `last.ckpt` may lead to the file, so it stays until it has a successor.
            kept.append(Change(path, [], named.step, removes=True))
    _markers.write_note(note, kept)
