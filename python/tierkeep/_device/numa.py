"""Finds the NUMA node for a rank's slots."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

_ROOT = Path("/")


def node_for(gpus: Iterable[int]) -> int | None:
    """The node of these CUDA devices, or else the one that this process is bound to."""
    nodes = list((_ROOT / "sys/devices/system/node").glob("node[0-9]*"))
    if len(nodes) < 2:
        return None
    found: set[int] = set()
    with contextlib.suppress(OSError, ValueError):  # A container may hide the files.
        cards = [sys.modules["torch"].cuda.get_device_properties(it) for it in gpus]
        devices = _ROOT / "sys/bus/pci/devices"
        found = {int((devices / _address(it) / "numa_node").read_text()) for it in cards} - {-1}
    if not found:
        cpus = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        found = {int(node.name[4:]) for node in nodes if cpus & {it.name for it in node.glob("*")}}
    return found.pop() if len(found) == 1 else None


def _address(gpu: Any) -> str:
    """The GPU's PCI address. Older versions of torch only have its UUID."""
    if hasattr(gpu, "pci_bus_id"):
        return f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    for file in (_ROOT / "proc/driver/nvidia/gpus").glob("*/information"):
        if hasattr(gpu, "uuid") and str(gpu.uuid) in file.read_text():
            return file.parent.name
    raise FileNotFoundError("the PCI address of the GPU is unknown")
