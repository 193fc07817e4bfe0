"""What this machine allows: a memcpy into warm shared memory, and fio on the same disk."""

from __future__ import annotations

import json
import mmap
import statistics
import subprocess
import time
from pathlib import Path

BYTES = 10**9 // (4 << 20) * (4 << 20)


def _memcpy() -> float:
    source, times = b"x" * BYTES, []
    with mmap.mmap(-1, BYTES) as target:
        for _ in range(4):
            begun = time.perf_counter()
            target[:] = source
            times.append(time.perf_counter() - begun)
    return statistics.median(times[1:])


def _fio(folder: Path, way: str) -> float:
    options = "--name=limit --bs=4M --direct=1 --ioengine=libaio --iodepth=4 --end_fsync=1"
    command = ["fio", *options.split(), f"--rw={way}", f"--size={BYTES}", "--output-format=json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, check=True)
    return float(json.loads(done.stdout)["jobs"][0][way]["runtime"]) / 1000


def measure(folder: Path) -> dict[str, float]:
    """Seconds for 1 GB."""
    return {"memcpy": _memcpy(), **{f"fio {way}": _fio(folder, way) for way in ("write", "read")}}
