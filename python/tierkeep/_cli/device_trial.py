"""The saves and restores that `tierkeep doctor --devices` compares with plain `.cpu()` copies."""

from __future__ import annotations

import contextlib
import re
import shutil
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import torch

from tierkeep._device import CHECKED_SAVES, memory
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._state._encoded import bytes_of

_STATE_BYTES_MIN, _STATE_BYTES_MAX = 1 << 20, 256 << 20
# About 30 ms, so that the kernels behind it are still queued when a save starts its copies.
_DELAY_CYCLES = 50_000_000
# The first saves wait for the device, so two more run behind queued kernels. The last are timed.
_QUEUED_STEPS = CHECKED_SAVES + 2
_STEPS = _QUEUED_STEPS + 2

Capture = Literal["now", "overlap"]
_CAPTURES: tuple[Capture, ...] = ("now", "overlap")

#: Keeps the Checkpointers open until the process is killed.
_open: list[Checkpointer] = []


def device_names() -> list[str]:
    """The model of each visible GPU."""
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    return [torch.cuda.get_device_name(index) for index in range(count)]


def versions() -> str:
    """The versions of torch, its runtime and the driver."""
    driver = None
    with contextlib.suppress(OSError):
        driver = re.search(r"\d+\.[\d.]+", Path("/proc/driver/nvidia/version").read_text())
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    return f"torch {torch.__version__}, {runtime}, driver {driver[0] if driver else 'unknown'}"


class Trial:
    """One process calls `save`, and a second one calls `restore` on the result."""

    def __init__(self, device: str, disk: Path, ram: Path) -> None:
        self._device, self._disk, self._ram = device, disk, ram
        self._bytes = min(_STATE_BYTES_MAX, *(shutil.disk_usage(p).free // 8 for p in (disk, ram)))
        if self._bytes < _STATE_BYTES_MIN:
            raise OSError(f"{disk.parent} or {ram.parent} is full")
        self._expected: dict[Capture, dict[str, int]] = {}
        self._seconds: dict[str, float] = {}

    def save(self) -> Trial:
        """Saves changing states in both capture modes, and compares each checkpoint."""
        torch.cuda.set_device(self._device)
        self._bytes = min(self._bytes, max(_STATE_BYTES_MIN, torch.cuda.mem_get_info()[0] // 8))
        for capture in _CAPTURES:
            self._save(capture)
        return self

    def _save(self, capture: Capture) -> None:
        state, ckpt = self._state(), self._checkpointer(capture)
        weights = [state[name].requires_grad_() for name in ("float32", "bfloat16")]
        for weight in weights:
            weight.grad = torch.rand_like(weight)
        optimizer = torch.optim.SGD(weights, lr=1.0)

        def train() -> None:
            for name in ("transposed", "int64"):
                state[name].add_(1)
            optimizer.step()

        ckpt.restore(state)
        ckpt.guard(optimizer)
        for step in range(1, _STEPS + 1):
            torch.cuda._sleep(_DELAY_CYCLES)  # type: ignore[no-untyped-call]
            train()
            clones = {name: tensor.detach().clone() for name, tensor in state.items()}
            with self._timed(capture) if step > _QUEUED_STEPS else contextlib.nullcontext():
                save = ckpt.save(step, state)
            train()
            self._expected[capture] = _checksums(clones)
            save.wait("ram")
            saved = {name: torch.zeros_like(one, device="cpu") for name, one in clones.items()}
            ckpt.restore(saved, step=step, read_only=True)
            self._compare(saved, capture, f"save {step}")

    def restore(self) -> Trial:
        """Restores the last saves on both paths, and measures torch's own copies."""
        torch.cuda.set_device(self._device)
        for capture in _CAPTURES:
            ckpt = self._checkpointer(capture)
            for path in ("buffers", "slot"):
                state = self._state()
                with self._timed(path):
                    ckpt.restore(state, read_only=path == "buffers")
                self._compare(state, capture, f"the restore from the {path}")
            ckpt.fence()  # Pinning in the background would slow down the next measurement.
        with self._timed("torch.save"):
            torch.save(state, self._disk / "state.pt")
        with self._timed("torch.load"):
            torch.load(self._disk / "state.pt", weights_only=True)
        host = memory.host_buffer(self._bytes)
        on_device = host.to(self._device)
        with self._timed("download"):
            host.copy_(on_device)
        with self._timed("upload"):
            on_device.copy_(host)
        return self

    def timings(self) -> list[str]:
        """One line for saves, and one for restores."""
        ms = {name: f"{seconds * 1000:.1f} ms" for name, seconds in self._seconds.items()}
        size = f"{self._bytes / 2**20:.0f} MiB"
        return [
            f'saving {size} stalls {ms["now"]}, or {ms["overlap"]} with capture="overlap"; '
            f"bare copy {ms['download']}, torch.save {ms['torch.save']}",
            f"restoring {size} takes {ms['slot']}; "
            f"bare copy {ms['upload']}, torch.load {ms['torch.load']}",
        ]

    def _state(self) -> dict[str, Any]:
        size, device = self._bytes, self._device
        return {
            "float32": torch.randn(size // 8 + 1, device=device),
            "bfloat16": torch.randn(size // 8 + 1, device=device, dtype=torch.bfloat16),
            "transposed": torch.randn(size // 32 // 128, 128, device=device).t(),
            "int64": torch.randint(1 << 62, (size // 64,), device=device),
        }

    def _checkpointer(self, capture: Capture) -> Checkpointer:
        ckpt = Checkpointer(
            self._disk / capture,
            capture=capture,
            ram_dir=self._ram,
            disk_every=_STEPS + 1,
            agent=False,
            rank=0,
            world_size=1,
            check_state=False,
        )
        _open.append(ckpt)
        return ckpt

    def _compare(self, state: dict[str, Any], capture: Capture, what: str) -> None:
        expected = self._expected[capture]
        if wrong := [name for name, crc in _checksums(state).items() if crc != expected[name]]:
            tensors = ", ".join(wrong)
            raise RuntimeError(f'{what} with capture="{capture}" differs from .cpu() in {tensors}')

    @contextlib.contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        """Records the shortest time for which the block has held up the current stream."""
        torch.cuda.synchronize()
        begun = time.perf_counter()
        yield
        torch.cuda.current_stream().synchronize()
        seconds = time.perf_counter() - begun
        self._seconds[name] = min(seconds, self._seconds.get(name, seconds))


def _checksums(state: dict[str, Any]) -> dict[str, int]:
    return {name: zlib.crc32(bytes_of(tensor)) for name, tensor in state.items()}
