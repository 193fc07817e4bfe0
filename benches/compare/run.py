"""Puts tierkeep beside other tools that save a training's state: `make bench-peers`.

Each tool runs in an environment with its pinned versions, and each trial in a new process. The
tools take turns, in another order in each round.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import os
import platform
import random
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import limits
import report
from table import TOOLS

HERE = Path(__file__).parent
WORKLOADS = ("0.5 GB", "1 GB", "2 GB", "20,000 tensors")

#: One and a half times the state of the trials with faults.
FULL_DISK = "size=84m"

#: A trial that takes longer than this many seconds is not repeated in later rounds.
REPEATED_UP_TO = 75


def environment(packages: tuple[str, ...], into: Path) -> Path:
    """An interpreter with these packages, on top of those of this one."""
    folder = into / "environments" / hashlib.sha256(repr(packages).encode()).hexdigest()[:12]
    python = folder / "bin" / "python"
    if not (folder / "done").exists():
        venv.create(folder, symlinks=True)
        own = sysconfig.get_path("purelib", vars={"base": str(folder)})
        Path(own, "base.pth").write_text(sysconfig.get_path("purelib"))
        install = [str(python), "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*install, *packages], check=True)
        (folder / "done").touch()
    return python


class Worker:
    """`trial.py` for one tool. If the tool cannot be installed or imported, `error` says why."""

    def __init__(self, name: str, into: Path, stack: contextlib.ExitStack) -> None:
        self.error: str | None = None
        self._into = into
        self._ram = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        kind, packages = TOOLS[name]
        self._log = into / f"{kind}.log"
        try:
            python = environment(packages, into)
        except subprocess.CalledProcessError:
            self.error = f"pip could not install {' '.join(packages)}"
            return
        self._process = stack.enter_context(
            subprocess.Popen(
                [python, HERE / "trial.py", kind],
                env={**os.environ, "TIERKEEP_RAM_DIR": f"{self._ram}/ram", "JAX_PLATFORMS": "cpu"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(self._log.open("w")),
                text=True,
                bufsize=1,
            )
        )
        if not self._answer():
            self.error = self._log.read_text().strip().rpartition("\n")[2]

    def _answer(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline()

    def trial(self, trial: str, workload: str, folder: Path) -> dict[str, Any]:
        if self.error:
            return {"error": self.error}
        result = self._into / "result.json"
        died = f"its process died or ran out of time: see {self._log.name}"
        result.write_text(json.dumps({"error": died}))
        options = {
            "trial": trial,
            "workload": workload,
            "folder": str(folder),
            "result": str(result),
        }
        print(json.dumps(options), file=self._process.stdin)
        self._answer()
        shutil.rmtree(f"{self._ram}/ram", ignore_errors=True)
        found: dict[str, Any] = json.loads(result.read_text())
        return found


@contextlib.contextmanager
def new_folder(into: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=os.environ.get("TIERKEEP_BENCH_DIR", into)) as folder:
        yield Path(folder)
    os.sync()  # The next trial does not pay for this one's deletions.


def with_full_disk(worker: Worker, into: Path) -> dict[str, Any]:
    if os.geteuid() != 0:
        return {"full": "not run: needs root"}
    with new_folder(into) as folder:
        subprocess.run(["mount", "-t", "tmpfs", "-o", FULL_DISK, "full", folder], check=True)
        try:
            return worker.trial("full", "faults", folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


def machine() -> str:
    name = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    cores = len(os.sched_getaffinity(0))
    return f"{name[1] if name else platform.machine()}, {cores} cores, Linux {platform.release()}"


def measure(args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    with contextlib.ExitStack() as stack:
        workers = {name: Worker(name, args.into, stack) for name in args.tools}
        for name, worker in workers.items():
            about = {"tool": name, "workload": "faults"}
            with new_folder(args.into) as folder:
                yield about | worker.trial("flipped", "faults", folder)
            yield about | with_full_disk(worker, args.into)
        slow = set()
        for number in range(args.rounds):
            with new_folder(args.into) as folder:
                yield {"tool": "limits", "workload": "1 GB", **limits.measure(folder)}
            for workload in args.workloads:
                for name in random.Random(number).sample(args.tools, len(args.tools)):
                    if (name, workload) in slow:
                        continue
                    with new_folder(args.into) as folder:
                        begun = time.monotonic()
                        found = workers[name].trial("timed", workload, folder)
                        for cache in () if "error" in found else ("cold", "hot"):
                            found |= workers[name].trial(cache, workload, folder)
                        if time.monotonic() - begun > REPEATED_UP_TO:
                            slow.add((name, workload))
                    yield {"tool": name, "workload": workload, **found}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--tools", nargs="+", choices=TOOLS, default=list(TOOLS))
    parser.add_argument("--workloads", nargs="*", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--into", type=Path, default=HERE.parents[1] / "build" / "peers")
    args = parser.parse_args()
    args.into = args.into.resolve()
    args.into.mkdir(parents=True, exist_ok=True)
    rows = []
    with (args.into / "trials.jsonl").open("w", buffering=1) as file:
        for row in measure(args):
            rows.append(row)
            print(json.dumps(row), file=file)
            print(f"{row['workload']}: {row['tool']} {row.get('error', '')}", file=sys.stderr)
    print(report.write(rows, machine(), args.into))
    print(f"The tables, the picture and each tool's log are in {args.into}", file=sys.stderr)


if __name__ == "__main__":
    main()
