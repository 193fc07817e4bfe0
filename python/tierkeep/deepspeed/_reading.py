"""Reads DeepSpeed's files from a checkpoint in a run."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from tierkeep._base.settings._checks import names
from tierkeep._restore._builder import Builder
from tierkeep._run._load import open_reader
from tierkeep._state import _markers
from tierkeep._tierkeep import Found, Reader, parse_path
from tierkeep.deepspeed import _files, _values
from tierkeep.errors import CheckpointNotFoundError, InvalidError, TierkeepError

#: The key of each rank's `own` state, beside the names of files.
OWN = "own"
#: The key of the files in the state of the Trainer or Accelerate.
HOSTED = "deepspeed"


class CheckpointShards:
    """One checkpoint: the shard of this rank, and shards of other ranks when they are needed.
    `keys` lead to the files in a shard.
    """

    def __init__(self, run: str, found: Found, reader: Reader, *keys: str) -> None:
        self.run = run
        self.found = found
        self._reader, self._keys = reader, keys
        self._files: dict[int, dict[str, tuple[Found, Any]]] = {}

    def load(
        self,
        name: str,
        hint: int | None,
        allow_pickle: set[str],
        threads: int | None,
        keys: Collection[str] = (),
    ) -> Any:
        """The dict that a rank saved under `name`. `hint` is the rank that has probably saved it.
        Reads only the entries with these `keys`, or all.
        """
        shard, saved = self._find(name, hint)
        if keys and isinstance(saved, _markers.Mapping):
            rows = [(key, value) for key, value in saved.entries if key in keys]
            saved = _markers.Mapping(saved.kind, rows, saved.factory)
        return _values.given(
            Builder(shard, allow_pickle).build(saved, (*self._keys, name), threads)
        )

    def own_names(self) -> Iterable[str]:
        """The names of the files in this rank's shard, or in the nearest one if this
        rank has none.
        """
        return self._of(self.found)

    def names(self) -> dict[str, int]:
        """Maps the name of every rank's files to the rank."""
        shards = [self.found, *self.found.others()]
        return {name: shard.rank for shard in shards for name in self._of(shard)}

    def _find(self, name: str, hint: int | None) -> tuple[Found, Any]:
        if name in (own := self._of(self.found)):
            return own[name]
        step, attempt, others = self.found.step, self.found.attempt, self.found.other_ranks
        if hint in others and hint not in self._files:
            # Read one manifest instead of all. If only other nodes have it, ask all ranks.
            with contextlib.suppress(TierkeepError):
                for _, shard in self._reader.choose(step, attempt, [hint])[0]:
                    self._of(shard)
        for files in self._files.values():
            if name in files:
                return files[name]
        for shard in self.found.others():
            if name in (files := self._of(shard)):
                return files[name]
        raise CheckpointNotFoundError(
            f"no rank saved {name} at step {step} of {self.run} "
            f"({len(others) + 1} ranks saved {tag_of(self.found)})"
        )

    def _of(self, shard: Found) -> dict[str, tuple[Found, Any]]:
        if shard.rank not in self._files:
            tree = _markers.at(shard.tree, *self._keys)
            entries = tree.entries if isinstance(tree, _markers.Mapping) else []
            rows = {key: value for key, value in entries if isinstance(key, str) and key != OWN}
            self._files[shard.rank] = {key: (shard, value) for key, value in rows.items()}
        return self._files[shard.rank]


def export(
    destination: str | os.PathLike[str],
    directory: str | os.PathLike[str],
    step: int | None = None,
    *,
    ram_dir: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
    allow_pickle: Iterable[str | type] = (),
) -> str:
    """Writes a checkpoint into `directory`, as the torch files that DeepSpeed itself would write.

    You can pass the exported directory to DeepSpeed's scripts `zero_to_fp32.py` and
    `ds_to_universal.py`. The export takes no lock on the run, so a job can keep training meanwhile.
    The export loads one torch file at a time, so it needs enough memory for the largest one.

    Args:
        destination: The directory or bucket URL of the run to read from.
        directory: The directory to write to. It gets DeepSpeed's file `latest`, and a subdirectory
            that is named after the checkpoint's tag.
        step: The step to export. The default is the newest complete checkpoint.
        ram_dir, storage_options, allow_pickle: These mean the same as in `tierkeep.load`.

    Returns:
        The DeepSpeed tag of the exported checkpoint.

    Raises:
        CheckpointNotFoundError: The run or the step does not exist.
        CorruptError: No tier has an intact copy of the checkpoint.
    """
    run, allowed = parse_path(destination), names(allow_pickle)
    reader = open_reader(run, ram_dir, storage_options)
    reading = CheckpointShards(run, reader.choose_for(0, step), reader)
    if HOSTED in reading.own_names():
        raise InvalidError(
            f"the Trainer or Accelerate saved {run}: `tierkeep export` writes its model"
        )
    tag = tag_of(reading.found)
    into = os.path.join(directory, tag)
    os.makedirs(into, exist_ok=True)
    for name, rank in reading.names().items():
        path = os.path.join(into, name)
        torch.save(reading.load(name, rank, allowed, None), f"{path}.part")
        os.replace(f"{path}.part", path)
    _files.name_latest(os.fspath(directory), tag)
    return tag


def tag_of(found: Found) -> str:
    tags = found.meta["tags"]
    return str(tags[0]) if tags else f"global_step{found.step}"
