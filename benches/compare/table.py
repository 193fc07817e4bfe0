"""The tools that `make bench-peers` compares, and the versions that each gets."""

from typing import NamedTuple

TORCH = "torch==2.16.0"


class Entry(NamedTuple):
    #: The class in tools.py.
    kind: str
    packages: tuple[str, ...] = (TORCH,)


TOOLS = {
    "tierkeep": Entry("Tierkeep"),
    "torch.save": Entry("TorchSave"),
    "torch.save, mmap": Entry("TorchSaveMmap"),
    "safetensors": Entry("Safetensors", (TORCH, "safetensors==0.8.0")),
    "fork, safetensors": Entry("Fork", (TORCH, "safetensors==0.8.0")),
    "dcp.save": Entry("Dcp"),
    "dcp.async_save, thread": Entry("DcpThread"),
    "dcp.async_save, process": Entry("DcpProcess"),
    "torch_checkpointing": Entry("TorchCheckpointing", (TORCH, "torch_checkpointing==0.1.1")),
    "Orbax": Entry("Orbax", (TORCH, "orbax-checkpoint==0.12.13")),
    "Moonclip": Entry("Moonclip", (TORCH, "moonclip==0.3.1")),
    "DLRover": Entry("Dlrover", (TORCH, "dlrover[k8s]==0.6.1")),
}
