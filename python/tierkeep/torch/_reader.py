"""`StorageReader`: lets `torch.distributed.checkpoint` read from a run of tierkeep."""

from __future__ import annotations

import dataclasses
import io
import os
import uuid
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta, TensorStorageMetadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner
from torch.distributed.checkpoint.storage import StorageReader as _StorageReader
from torch.futures import Future

from tierkeep._base.settings._address import anywhere
from tierkeep._base.settings._checks import names
from tierkeep._base.settings._names import is_place, place
from tierkeep._cluster.nodes import reading
from tierkeep._job import decisions, storage
from tierkeep._restore import _upload
from tierkeep._restore._builder import Builder, Key, Part
from tierkeep._restore._saved_shards import SavedShards
from tierkeep._state import _subclasses
from tierkeep._tierkeep import Found, Reader, parse_path
from tierkeep._weights import _dcp_steps, _formats
from tierkeep.errors import CheckpointNotFoundError, InvalidError, TierkeepError
from tierkeep.torch import _items
from tierkeep.torch._compat import fsspec_storage


class StorageReader(_StorageReader):
    """A storage reader for `torch.distributed.checkpoint` (DCP) that loads from a tierkeep run. The
    run may have been saved by `StorageWriter` or by a `tierkeep.Checkpointer`. The reader can also
    load the checkpoints that DCP itself has written to the same folder.

        reader = tierkeep.torch.StorageReader("/ckpt/gpt/step-100")
        dcp.load(state_dict, storage_reader=reader)

    The reader fetches only the chunks that the job needs, from the nearest tier that has them, and
    verifies their checksums. It takes no lock on the run, and writes nothing.

    To read data that is stored on other nodes, the reader needs agents, which are tierkeep's
    background processes. If none are installed, the job starts agents for itself. It can do that
    only if all ranks take part in the load.

    Args:
        path: The checkpoint to read, as in `<run>/step-100`. If you pass only the run, the reader
            loads its newest complete checkpoint.
        ram_dir, storage_options: These mean the same as in `tierkeep.load`.
        allow_pickle: The types that tierkeep may unpickle if a `Checkpointer` saved the run, each
            as a class or as `"module:Name"`. The list does not apply to values that were saved
            through DCP, because DCP unpickles those itself.
        threads: The number of threads that copy the data. By default, it depends on the size of the
            data and on the number of cores.

    Raises:
        CheckpointNotFoundError: The run or the step does not exist.
        CorruptError: No tier has an intact copy of the checkpoint.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        _extension_registry: Any = None,
        *,
        ram_dir: str | os.PathLike[str] | None = None,
        storage_options: Mapping[str, str] | None = None,
        allow_pickle: Iterable[str | type] = (),
        threads: int | None = None,
    ) -> None:
        super().__init__()
        self._extensions = () if _extension_registry is None else (_extension_registry,)
        #: DCP's reader, if DCP itself wrote the chosen step.
        self._theirs: FileSystemReader | None = None
        #: The chosen step and attempt, or why there is none.
        self._chosen = (0, 0)
        self._error: TierkeepError | None = None
        self.path = path
        self._ram_dir = None if ram_dir is None else os.fspath(ram_dir)
        self._storage_options = storage_options
        self._allow_pickle = names(allow_pickle)
        self._threads = threads
        self.load_id = uuid.uuid4().hex
        self._shards: list[Found] = []
        self._places: dict[str, _items.Leaf] = {}
        self._metadata = Metadata({})
        self._subclasses: SavedShards | None = None

    @property
    def checkpoint_id(self) -> str | os.PathLike[str]:
        """The path of the checkpoint that is read."""
        return self.path

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        """Called by torch before it reads another checkpoint."""
        if checkpoint_id:
            self.path = checkpoint_id
        self.load_id = uuid.uuid4().hex
        self._shards, self._places, self._metadata = [], {}, Metadata({})
        self._theirs = self._error = self._subclasses = None

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        """The names, dtypes, shapes and chunks in the checkpoint, from the manifests
        of all ranks.
        """
        if kwargs.get("rank") is not None:
            # torch tries this after any error, and shows only the second error.
            raise self._error or InvalidError(
                "all ranks share one metadata: call read_metadata without rank="
            )
        run, step = place(self.path)
        try:
            self._choose(run, step)
        except TierkeepError as error:
            self._error = error
            raise
        if self._theirs is not None:
            return self._theirs.read_metadata()
        self._places = _items.leaves(self._shards)
        first = self._shards[0]
        self._subclasses = SavedShards(Builder(first, self._allow_pickle), self._shards)
        self._metadata = _items.metadata(self._places, self._shards, self._subclasses)
        saved = _items.save_id(first.step, first.attempt)
        meta = StorageMeta(checkpoint_id=self.path, save_id=saved, load_id=self.load_id)
        self._metadata.storage_meta = meta
        storage.seen_steps(run)[first.step] = first.attempt
        return self._metadata

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        """Only DCP's reader needs this, because `read_metadata` has found all shards."""
        if self._theirs is not None:
            self._theirs.set_up_storage_reader(metadata, is_coordinator, *args, **kwargs)

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        """Adds the checkpoint that this rank has chosen."""
        return dataclasses.replace(plan, storage_data=self._chosen)

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        """On the coordinator: raises if the ranks have chosen different checkpoints. This can
        happen if a newer one comes while they choose.
        """
        chosen = sorted({plan.storage_data for plan in plans})
        if len(chosen) > 1:
            what = " and ".join(f"step {step} of attempt {attempt}" for step, attempt in chosen)
            raise InvalidError(
                f"{self.path}: the ranks chose different checkpoints ({what}): name the step in "
                "the path, as in <run>/step-100"
            )
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        """Reads this rank's items straight into the tensors that the planner names."""
        if self._theirs is not None:
            return self._theirs.read_data(plan, planner)
        if self._subclasses is None:
            raise InvalidError("call read_metadata before read_data")
        targets: list[tuple[Key, torch.Tensor]] = []
        buffered: list[_upload.Row] = []
        tensors: list[tuple[Any, torch.Tensor]] = []
        for item in plan.items:
            leaf = self._places[item.storage_index.fqn]
            if item.type == LoadItemType.BYTE_IO:
                planner.load_bytes(item, self._value(leaf))
                continue
            target = planner.resolve_tensor(item).detach()
            if tuple(target.shape) != tuple(item.lengths):
                raise InvalidError(
                    f"{item.storage_index.fqn}: the planner wants {tuple(item.lengths)} elements "
                    f"in a tensor of shape {tuple(target.shape)}"
                )
            shape, dtype = self._form(item.storage_index.fqn)
            chunk = item.storage_index.offset or (0,) * len(shape)
            offset = tuple(a + b for a, b in zip(chunk, item.storage_offsets, strict=True))
            memory = _subclasses.unwrapped(target)
            if _items.has_parts(leaf.saved) or _subclasses.is_subclass(memory):
                self._subclasses.read_into(memory, offset, leaf.saved, leaf.path)
            elif target.numel() > 0:
                part = Part(leaf.saved.name, shape, offset, tuple(target.shape), leaf.saved.rank)
                if target.dtype == dtype and target.device.type == "cpu":
                    targets.append((part, memory))
                else:
                    buffered.append((part, dtype, [memory]))
            tensors.append((item, target))
        if targets or buffered:
            turns = _upload.to_torch(buffered, targets, is_core=True)
            self._shards[0].read(turns, self._threads)
        for item, target in tensors:
            planner.commit_tensor(item, target)
        future: Future[None] = Future()
        future.set_result(None)
        return future

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        """Whether `checkpoint_id` may be the path of a checkpoint."""
        return is_place(checkpoint_id)

    # -- helpers -----------------------------------------------------------------------------

    def _choose(self, run: str, step: int | None) -> None:
        """Chooses tierkeep's step, or DCP's if tierkeep has none or only an older one."""
        path = parse_path(
            os.fsdecode(self.path).removeprefix("tierkeep://").removeprefix("file://")
        )
        old = [one for one in _formats.checkpoints(path) if one.tool == _formats.DCP]
        old = [one for one in old if one.path == path or one.step is not None]
        options = dict(self._storage_options or {})
        self._theirs, self._shards = None, []
        address = anywhere(run, options)
        if not _dcp_steps.is_step(path):
            reading.connect(run, step, {"ram_dir": self._ram_dir, "storage_options": options})
        reader = None
        try:
            reader = Reader(address, self._ram_dir, options)
            shards, _ = reader.choose(step)
            self._shards = [found for _, found in shards]
            self._chosen = self._shards[0].step, self._shards[0].attempt
        except CheckpointNotFoundError:
            if reader is not None and self._choose_theirs_in_bucket(run, step):
                return
            if not old:
                raise
        ours = self._chosen[0] if self._shards else None
        has_rival = bool(old) and (ours is None or old[-1].path != path)
        theirs = (old[-1].step or 0) if has_rival else None
        if decisions.origin(ours, [theirs]) is decisions.Origin.NATIVE:
            self._theirs = FileSystemReader(old[-1].path, *self._extensions)
            self._chosen = old[-1].step or 0, 0

    def _choose_theirs_in_bucket(self, run: str, step: int | None) -> bool:
        steps = _dcp_steps.in_bucket(run, self._storage_options)
        step = max(steps, default=None) if step is None else step
        if step is None or step not in steps:
            return False
        self._theirs = fsspec_storage().FsspecReader(f"{run}/{steps[step]}")
        self._chosen = step, 0
        return True

    def _form(self, fqn: str) -> tuple[tuple[int, ...], torch.dtype]:
        described = self._metadata.state_dict_metadata[fqn]
        assert isinstance(described, TensorStorageMetadata)
        return tuple(described.size), described.properties.dtype

    def _value(self, leaf: _items.Leaf) -> io.BytesIO:
        """A value as the bytes that a planner expects."""
        if _items.is_pickled(leaf.saved):
            return io.BytesIO(leaf.saved.fields["data"])
        value = Builder(leaf.found, self._allow_pickle).build(leaf.saved, leaf.path, self._threads)
        stream = io.BytesIO()
        torch.save(value, stream)
        stream.seek(0)
        return stream
