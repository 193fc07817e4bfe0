"""`remove`: what `tierkeep rm --yes` does, as a function."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass

from tierkeep._settings._address import anywhere
from tierkeep._tierkeep import remove_run
from tierkeep.errors import InvalidError


@dataclass(frozen=True, slots=True)
class Removed:
    """The result of `remove`, which describes what was deleted and what was left.

    Attributes:
        steps: The steps of which the bucket or this node had files, in ascending order.
        objects: The number of the run's objects in the bucket.
        folders: The local folders that belonged to a run in a bucket.
        nodes: The nodes on which the run was deleted from RAM and disk.
        left: The paths and URLs that were left in place because they are not part of the run, such
            as your own files and other runs. A name that ends in `/` stands for a directory.
        unreached: The nodes that may still have a part of the run.
        keeps_record: Whether the bucket keeps a small record of the removal, because a copy of the
            run may be out of reach. A job that finds such a copy then still begins at step 0.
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
    """Deletes a run from RAM, from disk and from its bucket, so that the next start begins at step
    0. It does the same as `tierkeep rm --yes`, and does not ask.

    All checkpoints are deleted, including the pinned ones, and so are the results that `tierkeep
    run` has stored. Your own files and other runs below the same path stay. Call this function in
    one process, while no job uses the run. If it is interrupted, call it again.

    Args:
        destination: The run's directory or bucket URL, as the job passes it to `Checkpointer`.
        disk: The job's `disk=`. You need it only if the bucket does not record the run's local
            folder, or if that folder has another path on this machine.
        dry_run: Only return what would be deleted.
        force: Remove the run even if none of the nodes on which it last trained answers. If the
            bucket has only the record of an earlier removal, delete that record.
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
