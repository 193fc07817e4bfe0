"""Each tool as a careful user would call it, with the settings that make it fastest.

A tool that does not sync its files gets an fsync of them before its save counts as durable.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from harness import THREADS
from workloads import State, copy_into

#: Waits until the save is durable.
Wait = Callable[[], object]


def files_below(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and not path.is_symlink()]


def sync(folder: Path) -> None:
    for path in [*files_below(folder), folder]:
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


class Tool:
    """Saves `state` below `folder`, and restores it into the same tensors."""

    #: Whether `restore_from_ram` exists.
    has_ram = False

    def __init__(self, folder: Path, state: State) -> None:
        self.folder, self.state = folder, state
        self.open()

    @staticmethod
    def preload() -> None:
        """Imports the tool."""

    def open(self) -> None:
        """Does what a script does once."""

    def save(self, step: int) -> Wait:
        """Returns when the training may change the state."""
        raise NotImplementedError

    def restore(self, step: int) -> None:
        """Reads the files."""
        raise NotImplementedError

    def restore_from_ram(self, step: int) -> None:
        raise NotImplementedError

    def lose_ram(self) -> None:
        """From here on, `restore` finds only the files."""

    def close(self) -> None:
        """Gives back what outlives the process."""

    def place(self, step: int) -> Path:
        return self.folder / str(step)

    def made(self, step: int) -> Path:
        self.place(step).mkdir(exist_ok=True)
        return self.place(step)


class TorchSave(Tool):
    mmap = False

    def save(self, step: int) -> Wait:
        torch.save(self.state, self.made(step) / "state.pt")
        return lambda: sync(self.place(step))

    def restore(self, step: int) -> None:
        copy_into(self.state, torch.load(self.place(step) / "state.pt", mmap=self.mmap))


class TorchSaveMmap(TorchSave):
    mmap = True


class Safetensors(Tool):
    @staticmethod
    def preload() -> None:
        import safetensors.torch  # noqa: F401

    def save(self, step: int) -> Wait:
        from safetensors.torch import save_file

        save_file(self.state, self.made(step) / "state.safetensors")
        return lambda: sync(self.place(step))

    def restore(self, step: int) -> None:
        from safetensors.torch import load_file

        copy_into(self.state, load_file(self.place(step) / "state.safetensors"))


class Fork(Safetensors):
    """A child writes its copy-on-write view of the state. The training pays at its next write."""

    def save(self, step: int) -> Wait:
        if (child := os.fork()) == 0:
            try:
                super().save(step)()
                os._exit(0)
            finally:
                os._exit(1)

        def wait() -> None:
            if os.waitpid(child, 0)[1] != 0:
                raise OSError("the child has failed")

        return wait


class Dcp(Tool):
    @staticmethod
    def preload() -> None:
        import torch.distributed.checkpoint  # noqa: F401

    def writer(self, step: int) -> Any:
        from torch.distributed.checkpoint import FileSystemWriter

        return FileSystemWriter(self.place(step), thread_count=THREADS)

    def planner(self) -> Any:
        from torch.distributed.checkpoint import DefaultSavePlanner

        return DefaultSavePlanner(enable_plan_caching=True)

    def save(self, step: int) -> Wait:
        torch.distributed.checkpoint.save(
            self.state, storage_writer=self.writer(step), planner=self.planner()
        )
        return lambda: None

    def restore(self, step: int) -> None:
        torch.distributed.checkpoint.load(self.state, checkpoint_id=self.place(step))


class DcpThread(Dcp):
    """The stager keeps its buffers from save to save."""

    kind = "thread"

    def open(self) -> None:
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

        shared = self.kind == "process"
        self.stager = DefaultStager(StagingOptions(False, shared, False, False))

    def save(self, step: int) -> Wait:
        from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, async_save

        future: Any = async_save(
            self.state,
            storage_writer=self.writer(step),
            planner=self.planner(),
            async_checkpointer_type=AsyncCheckpointerType(self.kind),
            async_stager=self.stager,
        )
        wait: Wait = getattr(future, "upload_completion", future).result
        return wait


class DcpProcess(DcpThread):
    kind = "process"

    def open(self) -> None:
        os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
        store = torch.distributed.HashStore()
        torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        super().open()


class TorchCheckpointing(Tool):
    @staticmethod
    def preload() -> None:
        import torch_checkpointing  # noqa: F401

    def open(self) -> None:
        from torch_checkpointing import CheckpointManager
        from torch_checkpointing.storage.filesystem import LocalFileSystemStorageConfig

        os.environ.update(MASTER_ADDR="127.0.0.1")
        config = CheckpointManager.Config.with_async_save()
        if self.place(2).exists():  # The start of the writer's process would slow the restore.
            config = CheckpointManager.Config.with_sync_save()
        config.save.writer_config.barrier_config = None
        # Its direct writes are not aligned, and ext4 refuses them.
        config.storage_config = LocalFileSystemStorageConfig(use_direct_io=False)
        self.manager = CheckpointManager(config)

    def save(self, step: int) -> Wait:
        future = self.manager.save(str(self.place(step)), {"state": self.state})
        with self.manager.lock():  # As around the next step of the optimizer.
            return lambda: (future.result(), sync(self.place(step)))

    def restore(self, step: int) -> None:
        self.manager.load(self.place(step), into={"state": self.state})

    def close(self) -> None:
        with contextlib.suppress(OSError):  # A full disk has been reported already.
            self.manager.close()


class Orbax(Tool):
    """It gets numpy's views of the tensors. Compression is off, because it costs time."""

    @staticmethod
    def preload() -> None:
        import orbax.checkpoint  # noqa: F401

    def open(self) -> None:
        import ml_dtypes
        import orbax.checkpoint as ocp

        self.arrays = {
            name: tensor.view(torch.int16).numpy().view(ml_dtypes.bfloat16)
            if tensor.dtype == torch.bfloat16
            else tensor.numpy()
            for name, tensor in self.state.items()
        }
        self.checkpointer = ocp.AsyncCheckpointer(
            ocp.PyTreeCheckpointHandler(use_compression=False)
        )

    def save(self, step: int) -> Wait:
        self.checkpointer.save(self.place(step), self.arrays)
        return lambda: (self.checkpointer.wait_until_finished(), sync(self.place(step)))

    def restore(self, step: int) -> None:
        for name, array in self.checkpointer.restore(self.place(step)).items():
            self.arrays[name][...] = array


class Dlrover(Tool):
    has_ram = True

    @staticmethod
    def preload() -> None:
        import dlrover.trainer.torch.flash_checkpoint.ddp  # noqa: F401

    def open(self) -> None:
        from dlrover.trainer.torch.flash_checkpoint.ddp import DdpCheckpointer

        os.environ["TORCHELASTIC_RUN_ID"] = f"tierkeep-bench-{os.getpid()}"
        self.checkpointer = DdpCheckpointer(str(self.folder))

    def save(self, step: int) -> Wait:
        self.checkpointer.save_checkpoint(step, dict(self.state))

        def wait() -> None:
            """As `wait_latest_checkpoint`, which looks only every three seconds."""
            latest, end = self.folder / "dlrover_latest.txt", time.monotonic() + self.patience()
            while not latest.exists() or latest.read_text() != str(step):
                if time.monotonic() > end:
                    raise TimeoutError("the step was never marked as saved")
                time.sleep(0.01)
            sync(self.place(step))

        return wait

    def patience(self) -> float:
        """In seconds. It reports no failure of a save."""
        return 5 + sum(t.nbytes / 2e7 + 0.005 for t in self.state.values())

    def restore_from_ram(self, step: int) -> None:
        copy_into(self.state, self.checkpointer.load_checkpoint())

    def restore(self, step: int) -> None:
        loaded = self.checkpointer._engine._load_from_storage(str(self.place(step) / "rank_0.pt"))
        copy_into(self.state, loaded)

    def close(self) -> None:
        for path in Path("/dev/shm").glob(f"{os.environ['TORCHELASTIC_RUN_ID']}_*"):
            path.unlink()


class Moonclip(Tool):
    """Compression and deltas are off, because they cost time if every tensor changes."""

    @staticmethod
    def preload() -> None:
        import moonclip.pytorch  # noqa: F401

    def open(self) -> None:
        from moonclip.pytorch import CheckpointManager

        self.manager = CheckpointManager(
            str(self.folder), compression_level=0, full_every_steps=1, keep_base_in_memory=False
        )
        self.model = SimpleNamespace(
            state_dict=lambda: self.state,
            load_state_dict=lambda loaded: copy_into(self.state, loaded),
        )
        self.snapshots = {row["step"]: row["id"] for row in self.manager.list_snapshots()}

    def save(self, step: int) -> Wait:
        self.snapshots[step] = self.manager.save(step, self.model)
        return lambda: (self.manager.flush(), sync(self.folder))

    def restore(self, step: int) -> None:
        self.manager.load(self.snapshots[step], self.model)

    def place(self, step: int) -> Path:
        return self.folder


class Tierkeep(Tool):
    has_ram = True

    @staticmethod
    def preload() -> None:
        import tierkeep  # noqa: F401

    def open(self) -> None:
        import tierkeep

        self.ckpt = tierkeep.Checkpointer(self.folder / "run", agent=False)
        if not self.place(2).exists():  # Otherwise `restore` is what this process measures.
            self.ckpt.restore(self.state)

    def save(self, step: int) -> Wait:
        save = self.ckpt.save(step, self.state)
        return lambda: save.wait("disk")

    def restore_from_ram(self, step: int) -> None:
        found = self.ckpt.restore(self.state)
        assert found is not None and (found.step, found.tier) == (step, "ram"), found

    def lose_ram(self) -> None:
        self.ckpt.close()

    def restore(self, step: int) -> None:
        import tierkeep

        ckpt = tierkeep.Checkpointer(self.folder / "run", agent=False)
        found = ckpt.restore(self.state, step=step, read_only=True)
        assert found is not None and found.tier == "disk", found

    def close(self) -> None:
        with contextlib.suppress(Exception):  # A full disk has been reported already.
            self.ckpt.close(5)

    def place(self, step: int) -> Path:
        return self.folder / "run" / f"{step:020}"


TOOLS: dict[str, type[Tool]] = {
    "tierkeep": Tierkeep,
    "tierkeep, again": Tierkeep,
    "torch.save": TorchSave,
    "torch.save, mmap": TorchSaveMmap,
    "safetensors": Safetensors,
    "fork, safetensors": Fork,
    "dcp.save": Dcp,
    "dcp.async_save, thread": DcpThread,
    "dcp.async_save, process": DcpProcess,
    "torch_checkpointing": TorchCheckpointing,
    "Orbax": Orbax,
    "Moonclip": Moonclip,
    "DLRover": Dlrover,
}
