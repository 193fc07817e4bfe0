"""Lets the local checkpoints of NVRx run without a GPU. Its replication and files stay its own."""

from __future__ import annotations

import torch
import torch.distributed as dist
from nvidia_resiliency_ext.checkpointing.local.basic_state_dict import BasicTensorAwareStateDict
from nvidia_resiliency_ext.checkpointing.local.replication.group_utils import GroupWrapper


class CpuState(BasicTensorAwareStateDict):
    def __init__(self, tensors: dict[str, torch.Tensor]) -> None:
        super().__init__({})  # It refuses tensors that are not on a GPU.
        self.state_dict = dict(tensors)

    def copy_tensors_to_cpu(self, non_blocking: bool = False) -> None:
        """A copy in memory stands in for the one from the GPU."""
        self.state_dict = {name: tensor.clone() for name, tensor in self.state_dict.items()}

    def restore_tensor_device(self, non_blocking: bool = True) -> None:
        """The caller copies the tensors into its state."""


def send(group: GroupWrapper, state: CpuState, dst: int) -> dict[str, float]:
    tensors = state.pop_tensors()
    group.send_object(state, dst)
    state.insert_tensors(tensors)
    for tensor in tensors:
        dist.send(tensor, dst, group=group.group)
    return {"data_sent": 0}


def receive(group: GroupWrapper, src: int) -> tuple[CpuState, dict[str, float]]:
    state = group.recv_object(src)
    state.init_tensors()
    for tensor in state.tensors:
        dist.recv(tensor, src, group=group.group)
    return state, {"data_recv": 0}


def install() -> None:
    """A restore would pass each tensor through the GPU."""
    GroupWrapper.isend_state_dict = send
    GroupWrapper.irecv_state_dict = receive
    torch.cuda.synchronize = lambda: None
