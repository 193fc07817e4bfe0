"""Lets Meta's `torch_checkpointing` write to a run of tierkeep and read from it.

    import tierkeep.torch_checkpointing

    config = CheckpointManager.Config(items=...)
    manager = CheckpointManager(tierkeep.torch_checkpointing.configured(config))
    newest = tierkeep.torch_checkpointing.newest("/ckpt/gpt")
    manager.save("/ckpt/gpt/step_1000", {"model": model.state_dict(), "step": 1000})

`torch_checkpointing` knows a storage with files, and a barrier after which rank 0 renames a folder.
Here, the files that a rank writes for a step are its shard. The barrier publishes the shard, and
waits until the checkpoint of all ranks is complete, as every `Checkpointer` does. Nothing is
renamed, so the death of rank 0 cannot leave half a checkpoint. This needs both the storage and the
barrier: `configured` sets both.

`torch_checkpointing` serialises the state (`torch.save`) before the storage gets a byte. This is
one copy more than a `Checkpointer` makes. It also unpickles what it reads.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import logging
import mmap
import os
import threading
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
import torch_checkpointing.barriers as host_barriers
import torch_checkpointing.storage.base_storage as host
from torch_checkpointing import CheckpointManager
from torch_checkpointing.types import RankInfo
from typing_extensions import Buffer

from tierkeep._base.settings._names import Place, place
from tierkeep._base.settings._retention import keeping
from tierkeep._job import storage as runs
from tierkeep._job.checkpointer import Level
from tierkeep._restore._builder import Part
from tierkeep._run._load import open_reader
from tierkeep._state.torch._tensors import MADV_HUGEPAGE
from tierkeep._tierkeep import Found, Reader, join_path
from tierkeep.errors import CheckpointNotFoundError, InvalidError

logger = logging.getLogger("tierkeep")

_FILES = "files"
_HUGE_PAGE = 2 << 20


def configured(
    config: CheckpointManager.Config | None = None, /, **options: Any
) -> CheckpointManager.Config:
    """Returns a copy of `config` that makes a `CheckpointManager` save to a tierkeep run, and load
    from it. The copy replaces two parts of the configuration with tierkeep's own: the storage, and
    the barrier at which the ranks wait until a checkpoint is complete.

    All checkpoints stay, as they do without tierkeep, unless you pass `keep_last`.

    The `Checkpointer` option `busy="skip"` has no effect here, because the manager never skips a
    save. If you pass that option, you get a warning.

    You can recognize the checkpoints that the manager has saved by their tag,
    `tierkeep.torch_checkpointing`.

    Args:
        config: The manager's configuration. If you omit it, the manager's default configuration is
            used.
        options: Any arguments of `tierkeep.Checkpointer`. You can also pass `level`, which is the
            tier that a save waits for: `"ram"`, `"peer"` (another node's RAM), `"disk"` or
            `"object"` (the bucket). By default, a save waits for the disk. If the step is not
            written to disk, for example because `disk_every` skips it, the save waits for the
            bucket instead. If the step is not uploaded either, the save waits only for RAM.
    """
    config = config or CheckpointManager.Config()
    storage = StorageConfig(**options)
    writer = dataclasses.replace(config.save.writer_config, barrier_config=BarrierConfig(storage))
    save = dataclasses.replace(config.save, writer_config=writer)
    return dataclasses.replace(config, storage_config=storage, save=save)


def newest(
    run: str | os.PathLike[str],
    *,
    ram_dir: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
) -> str | None:
    """Returns the path of the run's newest complete checkpoint, which you can pass to
    `manager.load`. If the run has no complete checkpoint, it returns None.
    """
    storage = StorageConfig(ram_dir=ram_dir, storage_options=storage_options).create_storage()
    steps = storage.ls(Path(run))
    return f"{os.fsdecode(run)}/{steps[-1]}" if steps else None


class StorageConfig(host.StorageConfig):
    """Storage in runs of tierkeep, for paths as `<run>/step_1000/<file>`; a run is a directory, or
    a place in a bucket.

    Args:
        level: the tier that a save waits for, `"ram"`, `"peer"`, `"disk"` or `"object"`. By
            default, that is the disk, or else the most durable tier that the step goes to.
        temp_dir_prefix: as the writer's.
        ram_dir, storage_options: as in `tierkeep.load`.
        options: of the `tierkeep.Checkpointer` that it opens for a run.
    """

    def __init__(
        self,
        *,
        level: Level | None = None,
        temp_dir_prefix: str = "tmp_",
        ram_dir: str | os.PathLike[str] | None = None,
        storage_options: Mapping[str, str] | None = None,
        **options: Any,
    ) -> None:
        self.level = level
        self.temp_dir_prefix = temp_dir_prefix
        self.ram_dir = None if ram_dir is None else os.fspath(ram_dir)
        self.storage_options = storage_options
        self.options = options
        #: The storages that this process has created from this config, and whether a
        #: barrier commits them.
        self.made: list[Storage] = []
        self.has_barrier = False

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "made": [], "has_barrier": False}

    def create_storage(self) -> Storage:
        """Creates a storage for this process."""
        self.made.append(Storage(self))
        return self.made[-1]


class BarrierConfig(host_barriers.BarrierConfig):
    """Creates the barrier that commits the files in the storages of `storage`."""

    def __init__(self, storage: StorageConfig) -> None:
        super().__init__(timeout_barrier_init_sec=host_barriers.DEFAULT_BARRIER_INIT_TIMEOUT_SEC)
        self.storage = storage

    def create_barrier(self, rank_info: RankInfo) -> Barrier:
        """Creates the barrier of this rank."""
        self.storage.has_barrier = True
        return Barrier(self, rank_info)


class Barrier(host_barriers.Barrier):
    """Publishes this rank's files, and waits for the checkpoint of all ranks. Uses no
    collective and no store.
    """

    def __init__(self, config: BarrierConfig, rank_info: RankInfo) -> None:
        self._storage = config.storage
        self._who = (rank_info.global_rank, rank_info.global_world_size)

    def execute_barrier(self, timeout_secs: int) -> None:
        """Returns after the checkpoint has reached `level`.

        Raises:
            DeadlineError: this took longer than `timeout_secs` seconds; the message names the
                ranks that were missing.
            InvalidError: this rank has written no file, so it does not know the step.
        """
        written = [storage for storage in self._storage.made if storage.has_written]
        ranks = self._storage.options.get("ranks")
        if not written and (ranks is None or self._who[0] in ranks):
            raise InvalidError(
                f"rank {self._who[0]} wrote no item: each rank that saves must write at least one "
                "(ranks= in configured(...) names the ranks that save)"
            )
        for storage in written:
            storage.publish(self._who, timeout_secs)


class Storage(host.Storage):
    """The files of steps. Written files stay in memory until the barrier publishes them."""

    def __init__(self, config: StorageConfig) -> None:
        self._config = config
        self._lock = threading.Lock()
        self._written: dict[Place, dict[str, Buffer]] = {}
        self._committed: Place | None = None
        self._opened: tuple[Place, _Folder] | None = None

    # -- writing -----------------------------------------------------------------------------

    def stream_write(self, path: Path) -> io.IOBase:
        """Opens a new file. It exists after it is closed without an exception."""
        at, name = self._file(path)
        return _Written(self, at, name)

    def write(self, path: Path, data: Buffer) -> None:
        """Writes a whole file."""
        at, name = self._file(path)
        self.keep(at, name, bytearray(data))

    def keep(self, at: Place, name: str, data: Buffer) -> None:
        """Keeps a written file until it is published."""
        with self._lock:
            left = [known for known in self._written if known != at]
            if left and self._config.has_barrier:
                # The writer stopped before the end of that step. Otherwise the barrier
                # would have published it.
                logger.warning(
                    "step %s of %s was not saved, because its writer stopped before the end",
                    left[0].step,
                    left[0].run,
                )
                self._written.clear()
            elif left:
                raise InvalidError(
                    f"step {left[0].step} of {left[0].run} was written and never committed: "
                    "the writer needs barrier_config=tierkeep.torch_checkpointing.BarrierConfig"
                    "(storage_config), as tierkeep.torch_checkpointing.configured sets it"
                )
            self._written.setdefault(at, {})[name] = data

    @property
    def has_written(self) -> bool:
        """Whether there are files to publish."""
        return bool(self._written)

    def publish(self, who: tuple[int, int], timeout_s: float) -> None:
        """Saves the written files, and waits for the checkpoint of all ranks."""
        with self._lock:
            written, self._written = self._written, {}
        for at, files in written.items():
            assert at.step is not None
            options = {
                **keeping(None, self._config.options),
                "ram_dir": self._config.ram_dir,
                "storage_options": self._config.storage_options,
            }
            known = runs.open_run(__name__, at.run, *who, options)
            known.make_room(at.step, runs.newest_seen(at.run, at.step))
            tensors = {name: _tensor(data) for name, data in files.items()}
            # All ranks wait for this step, and no rank skips a save with a tag.
            save = known.ckpt.save(at.step, {_FILES: tensors}, tags=[__name__])
            runs.wait(save, self._config.level, timeout_s)
            runs.seen_steps(at.run)[at.step] = known.attempt
            self._committed = at

    def mkdir(self, path: Path, recursive: bool = True) -> None:
        """Does nothing, because a folder exists as soon as it has a file."""

    def rename(
        self,
        src_path: Path,
        dst_path: Path,
        is_directory: bool = False,
        background_cleanup: bool = False,
    ) -> None:
        """Renames a file that is not committed yet. For a whole step this does nothing, because the
        barrier has already committed it under its final name.
        """
        if is_directory:
            if self._committed == self._step(src_path) == self._step(dst_path):
                return
            raise InvalidError(
                f"{src_path}: a rename does not commit here: the writer needs barrier_config="
                "tierkeep.torch_checkpointing.BarrierConfig(storage_config), as "
                "tierkeep.torch_checkpointing.configured sets it"
            )
        (at, name), (to, new) = self._file(src_path), self._file(dst_path)
        with self._lock:
            if name not in self._written.get(at, {}):
                raise InvalidError(f"{src_path}: files of a saved checkpoint cannot be renamed")
            self._written.setdefault(to, {})[new] = self._written[at].pop(name)

    def delete(self, path: Path) -> None:
        """Drops a file that is not committed yet. Does nothing for a committed one, because the
        run's retention (`keep_last`, `keep_every`) decides about it.
        """
        at, name = self._file(path)
        with self._lock:
            self._written.get(at, {}).pop(name, None)

    def rmdir(self, path: Path) -> None:
        """Drops the files of a step that is not committed yet."""
        with self._lock:
            self._written.pop(self._step(path), None)

    # -- reading -----------------------------------------------------------------------------

    def stream_read(self, path: Path, read_args: host.ReadArgs | None = None) -> io.RawIOBase:
        """Opens a file from the nearest tier, whichever rank wrote it. All
        bytes are checked when read.
        """
        at, name = self._file(path)
        folder = self._folder(at)
        runs.seen_steps(at.run)[folder.step] = folder.attempt
        return folder.open(name)

    def exists(self, path: Path) -> bool:
        """Whether this run, step or file exists. A file that is not committed yet exists only for
        the storage that wrote it.
        """
        at, name = self._parts(path)
        with self._lock:
            written = self._written.get(at, {}) if at is not None else {}
            if written and (not name or name in written):
                return True
        return self.isdir(path) or (at is not None and name in self._files(at))

    def isdir(self, path: Path) -> bool:
        """Whether `path` is a run, a step, or a folder in a step."""
        at, name = self._parts(path)
        if at is None:
            return bool(self._steps(path))
        files = self._files(at)
        return any(file.startswith(f"{name}/") for file in files) if name else bool(files)

    def getsize(self, path: Path) -> int:
        """The size of a file in bytes."""
        at, name = self._file(path)
        return self._folder(at).size(name)

    def ls(self, path: Path) -> list[str]:
        """The steps of a run, as `step-<number>`, or the names in a step or folder."""
        at, name = self._parts(path)
        if at is None:
            return self._steps(path)
        below = f"{name}/" if name else ""
        files = [file for file in self._folder(at).files if file.startswith(below)]
        return sorted({file.removeprefix(below).split("/")[0] for file in files})

    def remap_path(self, path: Path) -> str:
        """The path as it is."""
        return str(path)

    # -- helpers -----------------------------------------------------------------------------

    def _parts(self, path: Path) -> tuple[Place | None, str]:
        """The step that `path` is in, and the path inside the step. None: `path` is in no step."""
        path, prefix = Path(path), self._config.temp_dir_prefix
        for folder in (path, *path.parents):
            name = folder.name.removeprefix(prefix)
            at = place(folder.parent / name) if name else None
            if at is not None and at.step is not None:
                return at, "" if folder == path else path.relative_to(folder).as_posix()
        return None, ""

    def _file(self, path: Path) -> tuple[Place, str]:
        at, name = self._parts(path)
        if at is None or not name:
            raise InvalidError(f"{path} is not a file of a step: use <run>/step_<number>/<file>")
        return at, name

    def _step(self, path: Path) -> Place:
        at, name = self._parts(path)
        if at is None or name:
            raise InvalidError(f"{path} is not a step: use <run>/step_<number>")
        return at

    def _reader(self, run: str, lists: bool = False) -> Reader:
        return open_reader(run, self._config.ram_dir, self._config.storage_options, lists)

    def _steps(self, path: Path) -> list[str]:
        try:
            rows = self._reader(str(path), lists=True).steps()
        except CheckpointNotFoundError:
            return []
        return [f"step-{row['step']}" for row in rows if row["complete"] and row["in_lineage"]]

    def _files(self, at: Place) -> Collection[str]:
        try:
            return self._folder(at).files
        except CheckpointNotFoundError:
            return ()

    def _folder(self, at: Place) -> _Folder:
        # Keep the last step that was found, because its files never change.
        if self._opened is None or self._opened[0] != at:
            shards = self._reader(at.run).choose(at.step)[0]
            self._opened = (at, _Folder(at, [found for _, found in shards]))
        return self._opened[1]


class _File(io.RawIOBase):
    """A file with a position."""

    _at = _size = 0

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self._size}[whence]
        if base + offset < 0:
            raise ValueError(f"seek to {base + offset}")
        self._at = base + offset
        return self._at


class _Written(_File):
    """A file that is being written. It asks for huge pages, because a `BytesIO` spends most of
    its time on page faults.
    """

    def __init__(self, storage: Storage, at: Place, name: str) -> None:
        super().__init__()
        self._to: tuple[Storage, Place, str] | None = (storage, at, name)
        self._memory = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE)
        with contextlib.suppress(OSError):
            self._memory.madvise(MADV_HUGEPAGE)

    def writable(self) -> bool:
        return True

    def write(self, data: Buffer, /) -> int:
        count = memoryview(data).nbytes
        end = self._at + count
        if end > len(self._memory):
            size = end + end // 4
            # Linux aligns a map to huge pages if its size is a multiple of theirs.
            self._memory.resize(size + -size % _HUGE_PAGE if size > _HUGE_PAGE else size)
        self._memory[self._at : end] = data
        self._at, self._size = end, max(self._size, end)
        return count

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        if kind is not None:
            self._to = None
        self.close()

    def close(self) -> None:
        if self._to is not None:
            (storage, at, name), self._to = self._to, None
            storage.keep(at, name, memoryview(self._memory)[: self._size])

    def __del__(self) -> None:
        self._to = None  # Nobody has closed the file, so it is incomplete.


class _Folder:
    """The files of all ranks in one checkpoint."""

    def __init__(self, at: Place, shards: list[Found]) -> None:
        self._at = at
        self.step, self.attempt = shards[0].step, shards[0].attempt
        self.files: dict[str, tuple[Found, str, int]] = {}
        for found in shards:
            table = found.tensors
            rows = dict(getattr(found.tree, "entries", ())).get(_FILES)
            for name, _ in getattr(rows, "entries", ()):
                stored = join_path((_FILES, name))
                self.files[name] = (found, stored, table[stored][1][0])

    def size(self, name: str) -> int:
        if name not in self.files:
            raise CheckpointNotFoundError(
                f"step {self._at.step} of {self._at.run} has no file {name}"
            )
        return self.files[name][2]

    def open(self, name: str) -> _LazyFile:
        self.size(name)
        return _LazyFile(*self.files[name])


class _LazyFile(_File):
    """An open file. Reads only the bytes that a caller asks for."""

    def __init__(self, found: Found, stored: str, size: int) -> None:
        self._found, self._stored, self._size = found, stored, size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        into = memoryview(buffer).cast("B")
        count = min(len(into), max(0, self._size - self._at))
        if count == 0:
            return 0
        target = torch.frombuffer(into[:count], dtype=torch.uint8)
        part = Part(self._stored, (self._size,), (self._at,), (count,), self._found.rank)
        self._found.read([[(part, target)]])
        self._at += count
        return count


def _tensor(data: Buffer) -> torch.Tensor:
    if memoryview(data).nbytes == 0:
        return torch.empty(0, dtype=torch.uint8)
    return torch.frombuffer(data, dtype=torch.uint8)
