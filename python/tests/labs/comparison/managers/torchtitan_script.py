"""torchtitan's manager, optimizers and schedulers, with FSDP and a data position for each rank."""

from __future__ import annotations

import runpy
import tempfile
from typing import Any

import torch
import torch._dynamo  # Or each rank would import it, with its optimizer.
import torch.distributed as dist
import torchtitan.components.optim  # noqa: F401
from repository import ROOT
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from comparison.managers.loop import WIDTH, updated

EXAMPLE = runpy.run_path(str(ROOT / "examples/torchtitan/train.py"))


class _Rows:
    """As in torchtitan's data loader, each rank has a key of its own."""

    def __init__(self, rank: int) -> None:
        self._key = f"dp_rank_{rank}"
        self.position = 0

    def state_dict(self) -> dict[str, Any]:
        return {self._key: {"position": self.position}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position = state[self._key]["position"]


class _Trainer:
    def __init__(self, job: Any) -> None:
        self._job = job
        self._model = torch.nn.Linear(1, WIDTH, bias=False)
        self._model.weight.data[:, 0] = torch.arange(WIDTH)
        fully_shard(self._model, mesh=init_device_mesh("cpu", (job.nodes,)))
        self._progress = EXAMPLE["Progress"]()
        self._rows = _Rows(job.rank)
        self._optimizers, _, self._manager = EXAMPLE["components"](
            self._model,
            self._progress,
            folder=job.native,
            async_mode="async" if job.is_async else "disabled",
            exclude_from_loading=["dataloader"] if job.excludes_data else [],
            last_save_model_only=False,
        )
        self._manager.interval = job.interval
        self._manager.states["dataloader"] = self._rows

    def resume(self) -> int:
        self._manager.load(self._job.requested or -1)
        return self._progress.step

    def state(self) -> tuple[Any, ...]:
        weight = self._model.weight
        (adam,) = self._optimizers
        count = int(adam.state.get(weight, {}).get("step", 0))
        return weight.to_local().flatten().tolist(), count, self._rows.position

    @torch.no_grad()
    def train(self, step: int) -> None:
        dist.barrier()
        weight = self._model.weight
        row = self._rows.position * self._job.nodes + self._job.rank
        exact = updated(weight.to_local(), row, self._job.index)
        weight.grad = weight.detach()
        self._optimizers.step()
        weight.grad = None
        weight.to_local().copy_(exact)
        self._rows.position += 1
        self._progress.step = step

    def save(self, step: int, is_last: bool) -> None:
        self._manager.save(step, last_step=is_last)

    def close(self) -> None:
        self._manager.close()
        dist.destroy_process_group()


def trainer(job: Any) -> _Trainer:
    dist.init_process_group("gloo", f"tcp://{job.coordinator}", world_size=job.nodes, rank=job.rank)
    return _Trainer(job)


def read(folder: str, step: int) -> list[Any]:
    """The weights, the optimizer's count and the data positions of a native step."""
    with tempfile.NamedTemporaryFile() as file:
        dcp_to_torch_save(f"{folder}/step-{step}", file.name)
        state = torch.load(file.name, weights_only=False)
    count = int(state["optimizer"]["state.weight.step"])
    positions = [rank["position"] for rank in state["dataloader"].values()]
    return [state["weight"].flatten().tolist(), count, positions]
