"""How a job with a sharded state saves and restores with each tool."""

from __future__ import annotations

import math
import os
import shutil
import signal
import threading
from pathlib import Path
from typing import Any

import jax
import numpy as np
import nvrx_on_cpu
import orbax.checkpoint as ocp
import torch
import torch._dynamo  # Each rank would import it otherwise.
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from dlrover.python.common import multi_process
from dlrover.python.common.storage import KeepLatestStepStrategy, get_checkpoint_storage
from dlrover.python.elastic_agent.torch.ckpt_saver import AsyncCheckpointSaver
from dlrover.trainer.torch.flash_checkpoint.deepspeed_engine import DeepSpeedCheckpointEngine
from jax.experimental import multihost_utils
from nvidia_resiliency_ext.checkpointing.local.ckpt_managers import local_manager
from nvidia_resiliency_ext.checkpointing.local.replication import strategies
from scenario import Scenario, Setting
from state import State, as_dtensors, copy_into
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

import tierkeep

KEEP_LAST = 2
OUR_OPTIONS: dict[str, dict[str, Any]] = {
    "tierkeep, defaults": {},
    "tierkeep, every=1": {"every": 1},
    "tierkeep, every=1, agent=False": {"every": 1, "agent": False},
}


class Tool:
    """Only `restore` and `save` are timed."""

    def __init__(self, folder: Path, state: State, setting: Setting, scenario: Scenario) -> None:
        self.folder, self.state, self.setting, self.scenario = folder, state, setting, scenario
        self.sharded = as_dtensors(state)

    def start_framework(self) -> None:
        """Does what the job would also do without checkpoints."""

    def restore(self) -> tuple[int, str]:
        """Opens the tool and loads the newest step. Returns that step, or 0, and its source."""
        raise NotImplementedError

    def is_due(self, step: int) -> bool:
        return step % self.setting.every == 0

    def convert_state(self) -> None:
        """Runs during a step that will be saved."""

    def save(self, step: int) -> None:
        raise NotImplementedError

    def wait(self) -> None:
        """Returns when another save could start at once."""


class Tierkeep(Tool):
    def restore(self) -> tuple[int, str]:
        self.ckpt = tierkeep.Checkpointer(self.folder, **OUR_OPTIONS[self.setting.tool])
        found = self.ckpt.restore(self.sharded)
        return (found.step, found.tier) if found else (0, "nothing")

    def is_due(self, step: int) -> bool:
        return True

    def save(self, step: int) -> None:
        self.ckpt.step(step, self.sharded)


def complete_steps(folder: Path, marker: str) -> list[int]:
    return sorted(int(path.parent.name) for path in folder.glob(f"*/{marker}"))


def prune_in_background(folder: Path, marker: str) -> None:
    def prune() -> None:
        for step in complete_steps(folder, marker)[:-KEEP_LAST]:
            shutil.rmtree(folder / str(step), ignore_errors=True)

    if dist.get_rank() == 0:
        threading.Thread(target=prune).start()


class TorchSave(Tool):
    """Each rank writes one file, and then rank 0 marks the step as complete."""

    def path(self, step: int) -> Path:
        return self.folder / str(step) / f"{dist.get_rank()}.pt"

    def restore(self) -> tuple[int, str]:
        if not (steps := complete_steps(self.folder, "complete")):
            return 0, "nothing"
        copy_into(self.state, torch.load(self.path(steps[-1])))
        return steps[-1], "disk"

    def save(self, step: int) -> None:
        self.path(step).parent.mkdir(parents=True, exist_ok=True)
        torch.save(self.state, self.path(step))
        dist.barrier()
        if dist.get_rank() == 0:
            self.path(step).with_name("complete").touch()
        prune_in_background(self.folder, "complete")


class DcpAsync(Tool):
    """One save at a time, as in PyTorch's recipe. It reuses its buffers and its plan."""

    def start_framework(self) -> None:
        # The background thread's collectives must not mix with those of training.
        self.group = dist.new_group(backend="gloo")

    def restore(self) -> tuple[int, str]:
        self.stager = DefaultStager(StagingOptions(False, False, False, False))
        self.planner = dcp.DefaultSavePlanner(enable_plan_caching=True)
        self.pending: Any = None
        if not (steps := complete_steps(self.folder, ".metadata")):
            return 0, "nothing"
        dcp.load(self.sharded, checkpoint_id=self.folder / str(steps[-1]))
        return steps[-1], "disk"

    def save(self, step: int) -> None:
        self.wait()
        self.pending = dcp.async_save(
            self.sharded,
            storage_writer=dcp.FileSystemWriter(self.folder / str(step)),
            planner=self.planner,
            process_group=self.group,
            async_stager=self.stager,
        )
        prune_in_background(self.folder, ".metadata")

    def wait(self) -> None:
        if self.pending:
            getattr(self.pending, "upload_completion", self.pending).result()


class Orbax(Tool):
    """An asynchronous CheckpointManager under jax.distributed, without compression."""

    def start_framework(self) -> None:
        jax.distributed.initialize(
            f"{os.environ['MASTER_ADDR']}:{int(os.environ['MASTER_PORT']) + 1}",
            dist.get_world_size(),
            dist.get_rank(),
            cluster_detection_method="deactivate",
        )
        mesh = jax.sharding.Mesh(jax.devices(), "ranks")
        self.sharding = jax.NamedSharding(mesh, jax.sharding.PartitionSpec("ranks"))
        self.convert_state()
        multihost_utils.sync_global_devices("start")

    def convert_state(self) -> None:
        self.arrays = {
            name: jax.make_array_from_process_local_data(self.sharding, tensor.clone().numpy())
            for name, tensor in self.state.items()
        }

    def restore(self) -> tuple[int, str]:
        options = ocp.CheckpointManagerOptions(
            max_to_keep=KEEP_LAST, cleanup_tmp_directories=True, enable_background_delete=True
        )
        handler = ocp.PyTreeCheckpointHandler(use_compression=False)
        self.manager = ocp.CheckpointManager(self.folder, options=options, item_handlers=handler)
        if (step := self.manager.latest_step()) is None:
            return 0, "nothing"
        layout = ocp.checkpoint_utils.construct_restore_args(self.arrays)
        loaded = self.manager.restore(step, args=ocp.args.PyTreeRestore(self.arrays, layout))
        for name, array in loaded.items():
            np.copyto(self.state[name].numpy(), array.addressable_data(0))
        return step, "disk"

    def save(self, step: int) -> None:
        self.manager.save(step, args=ocp.args.PyTreeSave(self.arrays))

    def wait(self) -> None:
        self.manager.wait_until_finished()


class Dlrover(Tool):
    """The engine of its checkpointer for ZeRO-3. `DdpCheckpointer` stores only node 0's state."""

    @staticmethod
    def run_saver() -> None:
        """Does what the agent of `dlrover-run` does for checkpoints. SIGUSR1 means a restart."""
        multi_process.SOCKET_TMP_DIR = "/run/dlrover"
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        AsyncCheckpointSaver.start_async_saving_ckpt()
        while signal.sigwait([signal.SIGUSR1]):
            AsyncCheckpointSaver.reset()

    def start_framework(self) -> None:
        multi_process.SOCKET_TMP_DIR = "/run/dlrover"
        os.environ["ROLE_NAME"] = "dlrover-trainer"  # Otherwise it starts a saver of its own.
        self.paused_until_step = 0

    def path(self, step: int) -> str:
        return str(self.folder / str(step) / f"{dist.get_rank()}.pt")

    def restore(self) -> tuple[int, str]:
        storage = get_checkpoint_storage(KeepLatestStepStrategy(KEEP_LAST, str(self.folder)))
        self.engine = DeepSpeedCheckpointEngine(
            str(self.folder), storage, global_shard_num=dist.get_world_size(), zero_stage=3
        )
        step, loaded = self.engine.get_state_dict_from_memory()
        # A rank that was killed during a save has nothing in memory.
        is_in_memory = torch.tensor(int(bool(loaded)))
        dist.all_reduce(is_in_memory, dist.ReduceOp.MIN)
        if is_in_memory:
            copy_into(self.state, loaded["model_states"])
            return step, "ram"
        if not (step := int(storage.read(self.folder / "dlrover_latest.txt") or 0)):
            return 0, "nothing"
        copy_into(self.state, torch.load(self.path(step)))
        return step, "disk"

    def is_due_for_storage(self, step: int) -> bool:
        return self.setting.storage_every > 0 and step % self.setting.storage_every == 0

    def is_due(self, step: int) -> bool:
        is_due_for_memory = super().is_due(step) and step >= self.paused_until_step
        return is_due_for_memory or self.is_due_for_storage(step)

    def save(self, step: int) -> None:
        save = self.engine.save_to_memory
        if self.is_due_for_storage(step):
            save = self.engine.save_to_storage
            # A saver may sleep for 1 s before it locks the memory, and fails if the step is gone.
            self.paused_until_step = step + math.ceil(1.5 / self.scenario.step_s)
        save(step, {"model_states": self.state}, {"model_states": self.path(step)})


class Nvrx(Tool):
    """Local checkpoints in /dev/shm, with one replica. It writes nothing to the storage."""

    def start_framework(self) -> None:
        nvrx_on_cpu.install()
        self.replication = strategies.CliqueReplicationStrategy.from_replication_params(1, 2)
        self.pending: tuple[threading.Thread, Any] | None = None

    def restore(self) -> tuple[int, str]:
        self.manager = local_manager.LocalCheckpointManager("/dev/shm/nvrx", "", self.replication)
        for unfinished in self.manager.local_ckpt_dir.glob("*.dirty.pt"):
            unfinished.unlink()  # A save of the same step would fail.
        if (step := self.manager.find_latest()) < 0:
            return 0, "nothing"
        copy_into(self.state, self.manager.load()[0].state_dict)
        return step, "ram"

    def save(self, step: int) -> None:
        self.wait()
        request = self.manager.save(nvrx_on_cpu.CpuState(self.state), step, is_async=True)
        writer = threading.Thread(target=request.async_fn, args=request.async_fn_args)
        writer.start()
        self.pending = (writer, request)

    def wait(self) -> None:
        if self.pending:
            writer, request = self.pending
            self.pending = None
            writer.join()
            for finalize in request.finalize_fns:
                finalize()


TOOLS: dict[str, type[Tool]] = {
    **dict.fromkeys(OUR_OPTIONS, Tierkeep),
    "torch.save": TorchSave,
    "dcp.async_save": DcpAsync,
    "Orbax": Orbax,
    "DLRover": Dlrover,
    "NVRx, RAM only": Nvrx,
}
