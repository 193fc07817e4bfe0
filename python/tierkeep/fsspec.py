"""`tierkeep://`: a read-only file system for everything that takes a URL of fsspec.

    dcp.save(state_dict, checkpoint_id="tierkeep:///ckpt/gpt/step-100")
    dcp.load(state_dict, checkpoint_id="tierkeep://s3://bucket/gpt/step-100")
    fsspec.open("tierkeep:///ckpt/gpt/step-100/rank-0.safetensors")

A run is a directory of steps. A step is a directory with one `.safetensors` file for each rank.
These files have unsharded tensors, even if several ranks hold the parts. Only the bytes that a
program asks for are read, and they are checked. The files cannot be written, because a checkpoint
exists only after its commit, and files have no commit. For a path that begins with `tierkeep://`,
torch's writers and readers are those of `tierkeep.torch`.

Scripts treat a step as complete if it has torch's file `.metadata`. So `exists` and `isfile` find
that name in each complete step. It is not listed and cannot be opened.

Steps that DCP itself wrote to the folder are listed too, but without files. `dcp.load` reads them.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
from collections.abc import Mapping
from typing import Any

from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from tierkeep._base.settings._address import anywhere
from tierkeep._base.settings._names import Place, place
from tierkeep._base.settings._versions import OLDEST, is_before
from tierkeep._cluster.nodes import reading
from tierkeep._restore._builder import Key, Part, empty
from tierkeep._state._types import torch_if_imported
from tierkeep._tierkeep import Found, Reader
from tierkeep._weights import _dcp_steps
from tierkeep.errors import CheckpointNotFoundError, InvalidError

_FILE = re.compile(r"rank-([0-9]{1,9})\.safetensors")
_METADATA = "/.metadata"


class _NotRemoved(InvalidError, NotImplementedError):
    """Scripts know a file system that cannot remove by fsspec's `NotImplementedError`."""


class FileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """A read-only fsspec file system that shows the checkpoints of tierkeep runs as files.

    Args:
        ram_dir: The directory of the checkpoints in RAM, as for `tierkeep.load`.
        run_options: Settings for the connection to the bucket, if the run is in one. They are the
            same as the `storage_options` of `tierkeep.load`.
    """

    protocol = "tierkeep"
    # fsspec must not reuse an old instance, because other processes change the runs.
    cachable = False

    def __init__(
        self,
        ram_dir: str | os.PathLike[str] | None = None,
        run_options: Mapping[str, str] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        _join_torch()
        self._ram_dir = None if ram_dir is None else os.fspath(ram_dir)
        self._options = run_options

    def ls(self, path: str, detail: bool = True, **kwargs: Any) -> list[Any]:
        """The steps that a resume could take, or the files of one."""
        path = self._strip_protocol(path)
        at, file = _parts(path)
        if file is not None:
            rows = [self._file(path, at, file)]
        elif at.step is not None:
            files = [(f"{path}/rank-{rank}.safetensors", rank) for rank in self._ranks(at)]
            rows = [self._file(name, at, rank) for name, rank in files]
        else:
            names = self._step_names(at)
            rows = [{"name": f"{path}/{name}", "size": 0, "type": "directory"} for name in names]
        return rows if detail else [row["name"] for row in rows]

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        """Name, size and kind."""
        path = self._strip_protocol(path)
        if path.endswith(_METADATA):
            self._check_complete(path.removesuffix(_METADATA))
            return {"name": path, "size": 0, "type": "file"}
        at, file = _parts(path)
        if file is not None:
            return self._file(path, at, file)
        if at.step is not None:
            self._ranks(at)
        else:
            self._reader(at).steps()
        return {"name": path, "size": 0, "type": "directory"}

    def exists(self, path: str, **kwargs: Any) -> bool:
        """Whether there is such a run, step or file."""
        return self._kind(path) is not None

    def isdir(self, path: str) -> bool:
        """Whether there is such a run or step."""
        return self._kind(path) == "directory"

    def isfile(self, path: str) -> bool:
        """Whether there is such a file."""
        return self._kind(path) == "file"

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes nothing. If torchtitan asks, the run's retention removes the same steps.

        Raises:
            InvalidError: for anybody else.
        """
        titan = sys.modules.get("tierkeep.torch._titan")
        if not (titan and isinstance(path, str) and titan.is_managed(path)):
            raise _NotRemoved(
                f"{path}: a run removes its old steps itself. Set how many stay with "
                "TIERKEEP_KEEP_LAST, or use `tierkeep gc`"
            )

    def _open(self, path: str, mode: str = "rb", **kwargs: Any) -> _File:
        if mode != "rb":
            raise InvalidError(
                f"{path}: files of a run are read-only. Save with tierkeep.Checkpointer or "
                "torch.distributed.checkpoint"
            )
        if path.endswith(_METADATA):
            raise InvalidError(
                f"{path} only marks a complete step: get torch's metadata from "
                "tierkeep.torch.StorageReader(path).read_metadata()"
            )
        at, rank = _parts(path)
        if rank is None:
            raise IsADirectoryError(path)
        return _File(self, path, self._shard(path, at, rank))

    # -- helpers -----------------------------------------------------------------------------

    def _kind(self, path: str) -> str | None:
        """None if nothing is there. fsspec says so after any error, and a script would then start
        over because its bucket did not answer.
        """
        try:
            kind: str = self.info(path)["type"]
        except (FileNotFoundError, NotADirectoryError):
            return None
        return kind

    def _check_complete(self, path: str) -> None:
        at = place(path)
        if at.step is None:
            raise CheckpointNotFoundError(f"{path} is not a step")
        self._ranks(at)

    def _step_names(self, at: Place) -> list[str]:
        rows = [row for row in self._reader(at).steps() if row["complete"] and row["in_lineage"]]
        ours = {row["step"]: f"step-{row['step']}" for row in rows}
        names = self._steps_of_dcp(at.run, asks_bucket=not ours) | ours
        return [names[step] for step in sorted(names)]

    def _steps_of_dcp(self, run: str, *, asks_bucket: bool) -> dict[int, str]:
        address = anywhere(run, self._options, True)
        in_bucket = _dcp_steps.in_bucket(address, self._options) if asks_bucket else {}
        return in_bucket or _dcp_steps.in_folder(address)

    def _ranks(self, at: Place) -> list[int]:
        """The ranks that have a file in a step. Raises if there is no such step."""
        reader = self._reader(at)
        try:
            return [rank for rank, _ in reader.choose(at.step)[0]]
        except CheckpointNotFoundError:
            if at.step not in self._steps_of_dcp(at.run, asks_bucket=True):
                raise
        return []

    def _reader(self, at: Place) -> Reader:
        options = dict(self._options or {})
        address = anywhere(at.run, self._options, at.step is None)
        reading.connect(at.run, at.step, {"ram_dir": self._ram_dir, "storage_options": options})
        return Reader(address, self._ram_dir, options)

    def _shard(self, path: str, at: Place, rank: int) -> _Safetensors:
        shards = dict(self._reader(at).choose(at.step)[0])
        if rank not in shards:
            raise CheckpointNotFoundError(f"{path}: rank {rank} saved nothing in this checkpoint")
        return _Safetensors(shards[rank], shards)

    def _file(self, path: str, at: Place, rank: int) -> dict[str, Any]:
        return {"name": path, "size": self._shard(path, at, rank).size, "type": "file"}


def _parts(path: str) -> tuple[Place, int | None]:
    """The checkpoint that `path` names, and the rank if `path` is the file of one."""
    folder, _, last = path.rpartition("/")
    named = _FILE.fullmatch(last)
    if named is None or not folder:
        return place(path), None
    return place(folder), int(named[1])


class _Safetensors:
    """The tensors of one rank as a file in the safetensors format. This class makes the header."""

    def __init__(self, found: Found, shards: Mapping[int, Found]) -> None:
        self._found = found
        self._tensors: list[tuple[int, int, Key, str, tuple[int, ...]]] = []
        header: dict[str, Any] = {}
        end = 0
        # `found.tensors` has the tensors that are stored as boxes, wherever these are.
        elsewhere = {name: rank for name, rank in found.elsewhere.items() if "#" not in name}
        forms = {name: shards[rank].tensors[name] for name, rank in elsewhere.items()}
        for saved, (dtype, shape) in {**found.tensors, **forms}.items():
            key: Key = saved
            if saved.endswith("#") or saved in elsewhere:
                key = Part(saved, shape, (0,) * len(shape), shape, elsewhere.get(saved))
            begin, end = end, end + _bytes_of(dtype, shape)
            row = {"dtype": dtype, "shape": list(shape), "data_offsets": [begin, end]}
            header[saved.removesuffix("#")] = row
            self._tensors.append((begin, end, key, dtype, shape))
        header["__metadata__"] = {"step": str(found.step), "attempt": str(found.attempt)}
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        self._head = len(text).to_bytes(8, "little") + text
        self.size = len(self._head) + end
        self._last: tuple[Key, memoryview] | None = None

    def read(self, start: int, end: int) -> bytes:
        """The bytes from `start` to `end`."""
        parts = [self._head[start:end]]
        start, end = start - len(self._head), end - len(self._head)
        for first, last, key, dtype, shape in self._tensors:
            if first < end and start < last:
                data = self._tensor(key, dtype, shape)
                parts.append(bytes(data[max(0, start - first) : end - first]))
        return b"".join(parts)

    def _tensor(self, key: Key, dtype: str, shape: tuple[int, ...]) -> memoryview:
        if self._last is None or self._last[0] != key:
            target = empty("torch", dtype, shape, (key if isinstance(key, str) else key.name,))
            self._found.read([[(key, target)]])
            if not hasattr(target, "ctypes"):
                target = target.reshape(-1).view(sys.modules["torch"].uint8).numpy()
            self._last = (key, memoryview(target.reshape(-1).view("u1")))
        return self._last[1]


class _File(AbstractBufferedFile):  # type: ignore[misc]
    """An open file of a checkpoint."""

    def __init__(self, fs: FileSystem, path: str, file: _Safetensors) -> None:
        super().__init__(fs, path, mode="rb", size=file.size)
        self._file = file

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._file.read(start, end)


def _bytes_of(dtype: str, shape: tuple[int, ...]) -> int:
    bits = re.search(r"[0-9]+", dtype)
    return math.prod(shape) * (int(bits[0]) if bits else 8) // 8


def _join_torch() -> None:
    """Makes torch use tierkeep's writer and reader for these URLs.

    This also runs for each new `FileSystem`, because the script may have imported torch since the
    last time. torch creates the file system of a URL before it asks for a writer.
    """
    if torch_if_imported() and not is_before("torch", OLDEST["torch"]):
        from tierkeep.torch import _titan

        _titan.notice()


_join_torch()
