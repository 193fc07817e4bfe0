"""`StorageWriter`: lets `torch.distributed.checkpoint` write to a run of tierkeep."""

from __future__ import annotations

import dataclasses
import os
import sys
import traceback
import uuid
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner
from torch.distributed.checkpoint.staging import BlockingAsyncStager
from torch.distributed.checkpoint.storage import StorageWriter as _StorageWriter
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future

from tierkeep._base.settings._address import run_key
from tierkeep._base.settings._names import is_place, place
from tierkeep._base.settings._retention import keeping
from tierkeep._base.settings._versions import expect_names
from tierkeep._cluster.nodes import reading
from tierkeep._cluster.ranks.group import of_first_rank
from tierkeep._job import storage
from tierkeep._job.checkpointer import Level
from tierkeep._run._saves import failure
from tierkeep._tierkeep import Save
from tierkeep.errors import InvalidError
from tierkeep.torch import _items
from tierkeep.torch._compat import DCP_VERSION, before_staging, planned_bytes
from tierkeep.torch._staged import Source, Staged, keep


@dataclasses.dataclass(frozen=True)
class _SaveDecision:
    """What the coordinator sends to the ranks in their plans, so that no
    other collective is needed.
    """

    #: The position of the plan among all plans. Not every torch gives a writer its rank.
    rank: int
    world: int
    step: int | None
    attempt_id: str
    #: The step from which the run goes on, if a new attempt begins.
    before: int | None


@dataclasses.dataclass(frozen=True)
class _RankStatus:
    """What a rank sends to the coordinator: the start that its open handle
    belongs to, if it has one.
    """

    start: str | None
    is_coordinator: bool


class _Refused(CheckpointException, InvalidError):
    """Scripts catch this as an error of torch's checkpoints, or as any other `Exception`."""

    def __str__(self) -> str:
        return str(self.args[0])


class StorageWriter(_StorageWriter, BlockingAsyncStager):
    """A storage writer for `torch.distributed.checkpoint` (DCP) that saves to a tierkeep run.

        writer = tierkeep.torch.StorageWriter("/ckpt/gpt/step-100")
        dcp.save(state_dict, storage_writer=writer)         # or async_save, or no_dist=True

    Each rank copies its part of the state dict to RAM once, with checksums. From there the data
    goes to disk, to other nodes and to the bucket, as with any save in tierkeep. The checkpoint is
    complete when all ranks have stored their parts. `dcp.save` returns once the checkpoint has
    reached the tier that `level` names, which is normally the disk.

    One process cannot save its steps out of order. After it has saved step 200, saving step 100 is
    an error, even with `overwrite=True`.

    If the path names the step, all checkpoints stay, as they do with DCP's own writer. Pass
    `keep_last` to keep only the newest ones.

    The positional arguments are those of DCP's `FileSystemWriter`, in the same order. Three of them
    concern only that writer's files, and have no effect here: `single_file_per_rank`,
    `per_thread_copy_ahead` and `serialization_format`.

    Args:
        path: The run's directory or bucket URL, followed by a name with the step number, as in
            `<run>/step-100`. Names such as `checkpoint-100`, `epoch_3` and `100` work too. If you
            pass only the run, each save gets the run's newest step number plus 1. In that case, the
            run's own name must not look like `step-100`, or tierkeep takes it for the step.
        sync_files: If False, and you pass no `level`, `dcp.save` returns as soon as the checkpoint
            is in RAM.
        thread_count: The number of threads that copy the data. If it is 1, which is PyTorch's
            default, tierkeep chooses the number itself.
        cache_staged_state_dict: This applies to `async_save`, and means the same as in
            `FileSystemWriter`.
        overwrite: Whether you may save a step that the run already has. If False, that is an error.
            If True, the new checkpoint replaces the existing one, and the run no longer resumes
            from any checkpoints of later steps.
        level: The tier that a save waits for: `"ram"`, `"peer"` (another node's RAM), `"disk"` or
            `"object"` (the bucket). By default, a save waits for the disk. If the step is not
            written to disk, for example because `disk_every` skips it, the save waits for the
            bucket instead. If the step is not uploaded either, the save waits only for RAM.
        timeout_s: The longest time that a save waits for that tier, in seconds.
        pin: If True, pin this step, so that rules such as `keep_last` never delete it.
        options: Other keyword arguments are passed to `tierkeep.Checkpointer`. With `fresh=True`,
            the run starts over at this process's first save, and no longer resumes from its earlier
            checkpoints.

    Raises:
        InvalidError: You have passed `_extensions`. tierkeep does not support DCP's extensions,
            which transform the files.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        single_file_per_rank: bool = True,
        sync_files: bool = True,
        thread_count: int = 1,
        per_thread_copy_ahead: int = 10_000_000,
        cache_staged_state_dict: bool = False,
        overwrite: bool = True,
        _extensions: Sequence[Any] | None = None,
        serialization_format: Any = None,
        *,
        level: Level | None = None,
        timeout_s: float = 1800.0,
        pin: bool = False,
        **options: Any,
    ) -> None:
        del single_file_per_rank, per_thread_copy_ahead, serialization_format
        # torch's cache uses pinned memory, which is an error without an accelerator.
        cached = cache_staged_state_dict and torch.accelerator.is_available()
        BlockingAsyncStager.__init__(self, cache_staged_state_dict=cached)
        if _extensions:
            raise InvalidError(
                "leave out _extensions: they transform torch's files, and tierkeep writes none "
                "(object_compress=True compresses what goes to a bucket)"
            )
        self.path = path
        self._level = level if sync_files else level or "ram"
        self._timeout_s = timeout_s
        self._overwrite = overwrite
        self._pin = pin
        self._options = options
        if thread_count > 1:
            options.setdefault("threads", thread_count)
        self._is_coordinator = False
        self._use_collectives = True
        #: The steps that the training process has loaded or saved, if this is another process.
        self._seen: dict[int, int] = {}
        self._save: Save | None = None
        #: The id of the newest save, here and in the metadata that a reader returns.
        self.save_id: str | None = None
        self._staged: Staged | None = None

    def __getstate__(self) -> dict[str, Any]:
        # For a separate process (`AsyncCheckpointerType.PROCESS`), which cannot use open saves.
        run = place(self.path).run
        extra = {"_seen": dict(storage.seen_steps(run))}
        if self._staged is None:  # Else this process has the step, and the other must not write it.
            _delegate(run)
        return {**self.__dict__, **extra, "_save": None, "_staged": None, "state_dict_cache": None}

    # -- the protocol ------------------------------------------------------------------------

    @property
    def checkpoint_id(self) -> str | os.PathLike[str]:
        """The path of the checkpoint that is written."""
        return self.path

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        """Called by torch before it writes a new checkpoint."""
        if checkpoint_id:
            self.path = checkpoint_id
        self._save = self.save_id = None
        self._check_order()

    def stage(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """`dcp.async_save`: copies the state, and returns when the script may change it.

        If the state has the same form as in the last save, it is copied straight into a slot. This
        then returns the state itself, because torch only looks at its names and shapes. In the
        first save, after a change of the form, and with another planner than torch's default, torch
        makes a copy of its own before that.
        """
        self._check_order()
        run, step = place(self.path)
        known = storage.opened(run)
        if known is not None and known.kept is not None and known.has_begun:
            source = Source(state_dict, known.kept)
            step = _next_step(known) if step is None else step
            if source.fits and step > known.newest_step and run_key(run) not in _delegated:
                save = known.ckpt.save(step, _items.tree(known.kept.plan, source))
                self._staged = Staged(known.kept.plan, save)
                return state_dict
        return super().stage(before_staging(state_dict))

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Notes this rank's role. (torch passes options only to a parameter named `kwargs`.)"""
        self._is_coordinator = is_coordinator
        self._use_collectives = kwargs.get("use_collectives", True)

    def storage_meta(self) -> StorageMeta | None:
        """The metadata about this checkpoint for torch's planner."""
        return StorageMeta(checkpoint_id=self.path)

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        """Adds the start that this rank's handle belongs to. Nothing else needs a plan, because
        each rank stores its own bytes.
        """
        known = storage.opened(place(self.path).run)
        status = _RankStatus(known.start if known else None, self._is_coordinator)
        return dataclasses.replace(plan, storage_data=status)

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        """On the coordinator: decides which step this is, and which start of the job."""
        if not self._use_collectives:
            return plans
        run, step = place(self.path)
        world, known = len(plans), storage.opened(run)
        # If all handles are open, their start goes on. If one was closed, all
        # ranks begin a new attempt.
        start = known.start if known else None
        if start is None or any(
            isinstance(plan.storage_data, _RankStatus) and plan.storage_data.start != start
            for plan in plans
        ):
            start = uuid.uuid4().hex
        if self._staged is not None:
            step = self._staged.save.step
        elif step is None:
            roles = (getattr(plan.storage_data, "is_coordinator", False) for plan in plans)
            rank = next((rank for rank, is_coordinator in enumerate(roles) if is_coordinator), 0)
            step = _next_step(_open(run, rank, world, self._options, start))
        before = self._before(run, step)
        return [
            dataclasses.replace(plan, storage_data=_SaveDecision(rank, world, step, start, before))
            for rank, plan in enumerate(plans)
        ]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        """Copies this rank's items into RAM. The copies to other tiers follow in the background."""
        run, step = place(self.path)
        decision = plan.storage_data if self._use_collectives else None
        was = storage.opened(run)
        rank, world, start = self._who(decision)
        # DCP deletes no checkpoint that has its own name.
        options = self._options if step is None else keeping(None, self._options)
        known = _open(run, rank, world, options, start, is_sent=decision is not None)
        staged, self._staged = self._staged, None
        if staged is not None and known is not was:
            raise InvalidError(
                f"the save of step {staged.save.step} failed: a rank opened {run} again after the "
                "state was staged. Save again: the next save can succeed"
            )
        if staged is not None:
            known.kept = None  # Stays None if `check` raises, because the plan is another one.
            self._save = staged.check(plan)
        else:
            if step is None:
                step = _next_step(known, decision and decision.step)
            # If torch has kept the plan of an earlier save, `decision` is out of date.
            is_new = decision is not None and decision.step == step
            before = decision.before if decision and is_new else self._before(run, step)
            known.check_order(step)
            if not self._overwrite and any(info.step == step for info in known.lineage()):
                raise InvalidError(
                    f"step {step} of {run} was saved before: give this save a higher step, or use "
                    "overwrite=True to replace the step"
                )
            known.make_room(step, before)
            self._save = known.ckpt.save(step, _items.tree(plan, planner))
        error = failure(self._save, "ram")
        if error is not None:
            # DCP raises this on all ranks. Otherwise `finish` would wait for this shard.
            raise error
        storage.seen_steps(run)[self._save.step] = known.attempt
        self.save_id = _items.save_id(self._save.step, known.attempt)
        known.kept = keep(plan, planner)
        results = [WriteResult(item.index, _size(item), None) for item in plan.items]
        future: Future[list[WriteResult]] = Future()
        future.set_result(results)
        return future

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """On the coordinator: waits until the items of all ranks have reached `level`."""
        save = self._save
        if save is None:
            raise InvalidError("call write_data before finish")
        storage.wait(save, self._level, self._timeout_s)
        known = storage.opened(place(self.path).run)
        if self._pin and known is not None:
            known.ckpt.pin(save.step)
        metadata.version = DCP_VERSION
        metadata.storage_meta = StorageMeta(checkpoint_id=self.path, save_id=self.save_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        """Whether `checkpoint_id` may be the path of a checkpoint."""
        return is_place(checkpoint_id)

    # -- helpers -----------------------------------------------------------------------------

    def _check_order(self) -> None:
        """Refuses an old step before torch plans the save. From then on, torch turns every error
        into a `CheckpointException`, which `except Exception` does not catch.
        """
        run, step = place(self.path)
        known = storage.opened(run)
        if known is not None and step is not None and self._staged is None:
            try:
                known.check_order(step)
            except InvalidError as error:
                failure = (error, traceback.extract_tb(error.__traceback__))
                raise _Refused(str(error), {known.ckpt.rank: failure}) from None

    def _before(self, run: str, step: int) -> int | None:
        storage.seen_steps(run).update(self._seen)
        return storage.newest_seen(run, step)

    def _who(self, decision: _SaveDecision | None) -> tuple[int, int, str | None]:
        """(rank, world size, id of this start)."""
        if decision is not None:
            return decision.rank, decision.world, decision.attempt_id
        if dist.is_available() and dist.is_initialized():
            return dist.get_rank(), dist.get_world_size(), _shared_start()
        return 0, 1, None


#: The runs that this process has saved through torch's background process.
_delegated: set[str] = set()


def _delegate(run: str) -> None:
    """Lets torch's background process take this rank of the run."""
    if (known := storage.opened(run)) is not None:
        known.ckpt.close()
    reading.settle(run)
    _delegated.add(run_key(run))
    # The other process saves newer steps, which must not be abandoned.
    storage.seen_steps(run).clear()


def _open(
    run: str,
    rank: int,
    world: int,
    options: dict[str, Any],
    start: str | None,
    *,
    is_sent: bool = True,
) -> storage.OpenRun:
    """First ends torch's background process if it has this rank, because this process saves now.
    torchtitan saves its last step so. torch starts another process for the next `async_save`.
    """
    executor = sys.modules.get("torch.distributed.checkpoint._async_process_executor")
    if run_key(run) in _delegated and executor is not None and storage.opened(run) is None:
        effect = "its background process keeps this rank, and this save may fail"
        expect_names("torch", executor, "_CHECKPOINT_PROCESS", effect=effect)
        vars(executor)["_CHECKPOINT_PROCESS"] = None  # Its destructor waits for the end.
    return storage.open_run("DCP", run, rank, world, options, start, is_sent=is_sent)


def _next_step(known: storage.OpenRun, requested: int | None = None) -> int:
    """The step after the newest one, for a path that names no step. `requested` is the step that
    the coordinator has sent. It may be from an earlier save, because torch keeps plans. Then each
    rank counts on by itself, and all get the same number.
    """
    if requested is not None and requested > known.newest_step:
        return requested
    newest = 0 if known.has_begun else known.ckpt.latest_step()
    return max(newest or 0, known.newest_step) + 1


_start: str | None = None


def _shared_start() -> str | None:
    """An id that is the same on all ranks. Drawn once, because without collectives the
    ranks cannot agree later.
    """
    global _start
    if _start is None and dist.get_world_size() > 1:
        _start = of_first_rank("dcp", uuid.uuid4().hex)
    return _start


def _size(item: Any) -> int:
    if item.tensor_data is None:
        return planned_bytes(item)
    return int(item.tensor_data.chunk.sizes.numel() * item.tensor_data.properties.dtype.itemsize)
