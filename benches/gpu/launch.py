"""Starts the processes of a part, ends them in time, and copies their output to the log."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from worker import RESULT, SKIPPED

Command = Sequence[object]
Variables = Mapping[str, str]


class FailedError(Exception):
    """A check has failed, hung, or given a wrong result."""


class SkippedError(Exception):
    """A check cannot run on this machine."""


def script(name: str, *arguments: object) -> Command:
    return [sys.executable, Path(__file__).with_name(name), *arguments]


def rank_variables(count: int) -> list[Variables]:
    """The variables that torchrun would give to each of `count` ranks."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    shared |= {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count)}
    return [shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(count)]


class Process:
    """A command in a session of its own."""

    def __init__(self, command: Command, variables: Variables, folder: Path) -> None:
        self.words = list(map(str, command))
        with tempfile.NamedTemporaryFile(dir=folder, suffix=".out", delete=False) as file:
            self._path = Path(file.name)
            self.popen = subprocess.Popen(
                self.words,
                env={**os.environ, **variables},
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

    @property
    def code(self) -> int | None:
        return self.popen.poll()

    def output(self) -> str:
        return self._path.read_text(errors="replace")

    def results(self) -> dict[str, Any]:
        """Everything that the process has passed to `worker.emit`."""
        lines = self.output().split("\n")[:-1]
        found = [json.loads(line.partition(RESULT)[2]) for line in lines if RESULT in line]
        return {key: value for one in found for key, value in one.items()}

    def last_line(self) -> str:
        return self.output().strip().rpartition("\n")[2][:300]

    def check(self, expected: int = 0) -> None:
        if self.code == SKIPPED:
            raise SkippedError(self.last_line())
        if self.code != expected:
            errors = [line for line in self.output().splitlines() if "Error: " in line]
            raise FailedError(f"exit code {self.code}: {(errors or [self.last_line()])[-1][:300]}")

    def kill(self) -> None:
        """Kills all process groups of the session. An agent of a test has a group of its own."""
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                if os.getsid(pid) == self.popen.pid:
                    os.killpg(os.getpgid(pid), signal.SIGKILL)
        with contextlib.suppress(subprocess.TimeoutExpired):  # It may be stuck in the driver.
            self.popen.wait(5)


@dataclass
class Launcher:
    """The processes of one check. They share a folder, a folder in RAM, and a deadline."""

    label: str
    log: Path
    folder: Path
    ram: Path
    is_late: Callable[[], bool]

    @contextlib.contextmanager
    def started(self, command: Command, each: Sequence[Variables]) -> Iterator[list[Process]]:
        """Starts `command` once for each set of variables, and kills what is left afterwards."""
        own = {"TIERKEEP_RAM_DIR": f"{self.ram}/ram", "TIERKEEP_STATE_DIR": f"{self.folder}/state"}
        own["TMPDIR"] = str(self.folder)
        processes: list[Process] = []
        begun = time.monotonic()
        try:
            for variables in each:
                processes.append(Process(command, {**own, **variables}, self.folder))
            yield processes
        finally:
            if self.is_late() and (hung := [one for one in processes if one.code is None]):
                for process in hung:
                    process.popen.send_signal(signal.SIGABRT)  # Python prints its stacks.
                time.sleep(0.5)
            for process in processes:
                process.kill()
                title = f"{self.label}, {time.monotonic() - begun:.0f} s, exit code {process.code}"
                with self.log.open("a") as log:
                    log.write(f"\n=== {title}: {' '.join(process.words)}\n{process.output()}")

    def wait(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self.is_late():
                raise FailedError("killed at its time limit; the log shows where it was")
            time.sleep(0.05)

    def run(self, command: Command, *each: Variables) -> Process:
        """Runs all ranks until they end or one fails. Returns that one, or else the first."""
        with self.started(command, each or [{}]) as ranks:
            self.wait(lambda: any(r.code for r in ranks) or all(r.code == 0 for r in ranks))
            return next((rank for rank in ranks if rank.code), ranks[0])


@contextlib.contextmanager
def launcher(label: str, log: Path, is_late: Callable[[], bool]) -> Iterator[Launcher]:
    folders = [Path(tempfile.mkdtemp(prefix="tk-gpu-", dir=at)) for at in (None, "/dev/shm")]
    try:
        yield Launcher(label, log, folders[0], folders[1], is_late)
    finally:
        for folder in folders:
            shutil.rmtree(folder, ignore_errors=True)
