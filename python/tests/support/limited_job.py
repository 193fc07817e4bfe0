"""A PyTorch job that joins a control group first. `test_memory_limits.py` starts it."""

import ctypes
import json
import mmap
import os
import sys
import time
from pathlib import Path

import torch
from polling import until

import tierkeep

MIB = 2**18  # In floats.


def allocate(mib: int) -> list[torch.Tensor]:
    """In pieces, as a forward pass does."""
    pieces = []
    for _ in range(mib // 2):
        pieces.append(torch.ones(2 * MIB))
        time.sleep(0.01)
    return pieces


def wait_for_ranks(folder: Path, ckpt: tierkeep.Checkpointer) -> None:
    """As DDP does in a backward pass."""
    (folder / str(ckpt.rank)).mkdir(parents=True, exist_ok=True)
    world = ckpt.settings["world_size"]
    until(lambda: len(list(folder.iterdir())) >= world, "all ranks", pause=0.01)


def train(
    run: str,
    mib: int,
    peaks: tuple[int, ...] = (0, 0, 0),
    start_up: int = 0,
    base: str = "",
    crashes: bool = False,
    **options: object,
) -> None:
    """`mib` is the size of the weights. Each step needs one of `peaks` more for a moment."""
    allocate(start_up)
    if base:
        with open(base) as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
            assert not any(weights[:: mmap.PAGESIZE])
    model = torch.nn.ParameterList(torch.zeros(MIB) for _ in range(mib))
    optimizer = torch.optim.Adam(model.parameters(), lr=1, betas=(0.0, 0.0), eps=0)
    state = {"model": model, "optimizer": optimizer}
    barriers = Path(f"{run.removeprefix('file://')}-barriers")
    with tierkeep.Checkpointer(run, **options) as ckpt:
        try:
            found = ckpt.restore(state)
        except tierkeep.InvalidError:
            wait_for_ranks(barriers / "refused", ckpt)  # No rank can join a leader that has left.
            raise
        first = found.step if found else 0
        assert all((weight == first).all() for weight in model), "wrong weights"
        print(first, flush=True)
        for step, peak in enumerate(peaks, first + 1):
            for weight in model:
                weight.grad = torch.full_like(weight, -1)  # Adam then adds exactly 1.
            allocate(peak)
            wait_for_ranks(barriers / str(step), ckpt)
            optimizer.step()
            ckpt.save(step, state).wait("ram")
        if crashes:
            os._exit(0)


ctypes.CDLL(None).mallopt(-3, 2**19)  # M_MMAP_THRESHOLD: freed tensors go back to the kernel.
if sys.argv[1]:
    Path(sys.argv[1], "cgroup.procs").write_text("0")
train(sys.argv[2], **json.loads(sys.argv[3]))
