"""`remove`: what `tierkeep rm --yes` does, as a function."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass

from tierkeep._base.settings._address import anywhere
from tierkeep._tierkeep import remove_run
from tierkeep.errors import InvalidError


@dataclass(frozen=True, slots=True)
class Removed:
    """The result of `remove`, which describes what was deleted and what was left.

    Attributes:
        steps: The deleted steps, in ascending order. Only steps that had files in the bucket or on
            this node are listed.
        objects: The number of the run's objects in the bucket.
        folders: For a run in a bucket, the local folders in which it also kept checkpoints.
        nodes: The nodes on which the run was deleted from RAM and disk.
        left: The paths and URLs that were left in place because they are not part of the run, such
            as your own files and other runs. A name that ends in `/` stands for a directory.
        unreached: The nodes that `remove` could not reach, which may still have a part of the run.
        keeps_record: True if `remove` has left a small record in the bucket, which marks the run as
            removed. This happens if a node or a disk that could not be reached may still have
            checkpoints. A job that later finds those checkpoints sees the record, and begins at
            step 0 instead of resuming from them.
    """

    steps: list[int]
    objects: int
    folders: list[str]
    nodes: list[str]
    left: list[str]
    unreached: list[str]
    keeps_record: bool


def remove(
    destination: str | os.PathLike[str],
    *,
    disk: str | os.PathLike[str] | None = None,
    dry_run: bool = False,
    force: bool = False,
    ram_dir: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
) -> Removed:
    """Deletes a run from RAM, from disk and from its bucket, so that the next start begins at
    step 0. Like `tierkeep rm --yes`, it does not ask for confirmation.

    `remove` deletes all checkpoints, including the pinned ones. It also deletes the results that
    the command `tierkeep run` has stored in the run, such as the final model. Your own files and
    other runs below the same path stay.

    Call `remove` in only one process, while no job uses the run. If the call is interrupted, repeat
    it.

    If a run in a bucket may still have checkpoints on a node or a disk that cannot be reached,
    `remove` leaves a small record in the bucket, which marks the run as removed. The record keeps a
    later job from resuming from those checkpoints. Once you know that they are gone, call `remove`
    again with `force=True` to delete the record too.

    Args:
        destination: The run's directory or bucket URL, as the job passes it to `Checkpointer`.
        disk: For a run in a bucket, the directory that the job passes as `disk=` to `Checkpointer`.
            `remove` normally finds the run's local folder from a record in the bucket. Pass `disk`
            only if that record is missing, or if the folder has another path on this machine.
        dry_run: If True, delete nothing, and only return what would be deleted.
        force: Pass True to remove the run even if none of the nodes on which it last trained
            answers. Without it, `remove` raises `FencedError` in that case, because a job may still
            be running there. True also deletes the record that an earlier `remove` has left in the
            bucket to mark the run as removed.
        ram_dir: The directory of the checkpoints in RAM, as for `Checkpointer`.
        storage_options: Settings for the connection to the bucket, as for `load`.

    Raises:
        FencedError: A job is using the run, or may be using it.
        CheckpointNotFoundError: The run does not exist.
        UnavailableError: The bucket or a node does not answer.
    """
    if "_TIERKEEP_REHEARSAL" in os.environ:
        raise InvalidError(
            f"tierkeep.remove would delete the real run {os.fsdecode(destination)} during "
            "`tierkeep rehearse`: rehearse the script without this call"
        )
    run = anywhere(destination, storage_options)
    report = json.loads(remove_run(run, disk, ram_dir, dict(storage_options or {}), dry_run, force))
    return Removed(
        steps=report["steps"],
        objects=report["objects"],
        folders=report["folders"],
        nodes=report["nodes"],
        left=report["left"],
        unreached=sorted({*report["unreached"], *report["absent"]}),
        keeps_record=report["keeps_record"],
    )
