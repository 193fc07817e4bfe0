"""Trials of a `Checkpointer` without an adapter, each in turns with its baseline."""

from __future__ import annotations

import itertools
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import torch
import workloads
from harness import THREADS, Samples, in_turns, seconds_of, settle
from safetensors.torch import load_file, save_file
from workloads import copy_into

import tierkeep
import tierkeep.torch
from tierkeep import _tierkeep

RAM_ONLY: dict[str, Any] = {"disk_every": 10**9}


def use_kernel(name: str) -> bool:
    """Whether this build and this processor have the kernel. Call it before the first copy."""
    return hasattr(_tierkeep, "_force_kernel") and _tierkeep._force_kernel(name)


def saver(ckpt: tierkeep.Checkpointer, state: Any) -> Callable[[], Any]:
    """A function that saves the next step, into a slot that has been used before."""
    ckpt.restore(state)
    ckpt.save(1, state)
    ckpt.save(2, state)
    steps = itertools.count(3)
    return lambda: ckpt.save(next(steps), state)


def copies(folder: Path, size: str, rounds: int, kernel: str | None, threads: int) -> Samples:
    assert kernel is None or use_kernel(kernel)
    torch.set_num_threads(threads)
    state, other = workloads.at_step(size, 1), workloads.empty(size)
    ckpt = tierkeep.Checkpointer(folder / "run", threads=threads, **RAM_ONLY)
    save = saver(ckpt, state)
    samples = in_turns({"save": save, "copy out": lambda: copy_into(other, state)}, rounds)
    ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
    back = {"restore": lambda: ckpt.restore(state), "copy in": lambda: copy_into(state, other)}
    samples |= in_turns(back, rounds)
    workloads.train_to(state, 0)
    assert ckpt.restore(state).tier == "ram" and workloads.is_at(state, 1)
    return samples


def controls(folder: Path, size: str, rounds: int) -> Samples:
    """The same save under two names, and torch's copy beside libc's."""
    torch.set_num_threads(THREADS)
    state, other = workloads.at_step(size, 1), workloads.empty(size)
    save = saver(tierkeep.Checkpointer(folder / "run", **RAM_ONLY), state)
    sources, targets = (
        [np.array_split(t.view(-1).view(torch.uint8).numpy(), THREADS) for t in tensors.values()]
        for tensors in (state, other)
    )

    def memcpy(part: int) -> None:
        for source, target in zip(sources, targets, strict=True):
            np.copyto(target[part], source[part])

    with ThreadPoolExecutor(THREADS) as pool:
        works = {"save": save, "again": save, "copy": lambda: copy_into(other, state)}
        return in_turns(works | {"memcpy": lambda: list(pool.map(memcpy, range(THREADS)))}, rounds)


def after_save(folder: Path, size: str, rounds: int) -> Samples:
    """A restore of a step that has reached the disk, and of one that is still being written."""
    state, ckpt = workloads.at_step(size, 1), tierkeep.Checkpointer(folder / "run")
    ckpt.restore(state)
    samples: Samples = {"busy": [], "quiet": []}
    for step in range(1, 2 * rounds, 2):
        ckpt.save(step, state).wait("disk")
        settle()
        samples["quiet"].append(seconds_of(lambda: ckpt.restore(state)))
        settle()
        ckpt.save(step + 1, state).wait("ram")
        samples["busy"].append(seconds_of(lambda: ckpt.restore(state)))
    return samples


def small_tensors(folder: Path, rounds: int) -> Samples:
    """Each restore has a new `Checkpointer`, and reads the page cache as safetensors does."""
    torch.set_num_threads(THREADS)
    state = {f"layers.{n}.weight": torch.randn(256) for n in range(20_000)}
    save_file(state, folder / "file")
    with tierkeep.Checkpointer(folder / "run") as ckpt:
        ckpt.save(1, state).wait("disk")
    for path in folder.rglob("*.safetensors"):
        path.read_bytes()  # A save bypasses the page cache.
    ours, theirs = [], []
    for _ in range(rounds):
        with tierkeep.Checkpointer(folder / "run") as ckpt:
            ours.append(seconds_of(lambda: ckpt.restore(state)))
        theirs.append(seconds_of(lambda: copy_into(state, load_file(folder / "file"))))
    return {"restore": ours, "safetensors": theirs}


def lora(folder: Path, size: str, rounds: int) -> Samples:
    """An adapter of rank 16 for each matrix, with Adam's state, on a frozen base and without it."""
    torch.set_num_threads(THREADS)
    base = torch.nn.ParameterList(workloads.at_step(size, 1).values()).requires_grad_(False)
    lengths = [length for weight in base if weight.ndim == 2 for length in weight.shape]
    adapter = torch.nn.ParameterList(torch.randn(16, length) for length in lengths)
    optimizer = torch.optim.AdamW(adapter.parameters())
    sum(weight.sum() for weight in adapter).backward()
    optimizer.step()
    works = {"read": lambda: [weight.view(-1).view(torch.int64).sum() for weight in base]}
    for name, model in {"base": torch.nn.ModuleList([base, adapter]), "adapter": adapter}.items():
        state = tierkeep.torch.training_state(model, optimizer, trainable_only=True)
        works[name] = saver(tierkeep.Checkpointer(folder / name, **RAM_ONLY), state)
    return in_turns(works, rounds)


def memory(folder: Path, size: str) -> float:
    """The peak of resident MiB beside the state and the slots, in saves to disk and a restore."""

    def resident() -> float:
        status = Path("/proc/self/status").read_text()
        return sum(map(int, re.findall(r"Rss(?:Anon|File):\s*(\d+)", status))) / 1024

    def watch() -> None:
        while not done.wait(0.002):
            seen.append(resident())

    state = workloads.at_step(size, 1)
    seen, done = [resident()], threading.Event()
    threading.Thread(target=watch).start()
    ckpt = tierkeep.Checkpointer(folder / "run")
    saver(ckpt, state)().wait("disk")
    ckpt.restore(state)
    done.set()
    return max(seen) - seen[0]
