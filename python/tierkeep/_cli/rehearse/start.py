"""One start of the script: its processes, its output and its events."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tierkeep._cli.rehearse.scratch import PLAN, Plan, copies
from tierkeep._cli.rehearse.startup._tierkeep_files import COPIES

_PR_SET_CHILD_SUBREAPER = 36
_OUTPUT_BYTES = 8000

Event = dict[str, Any]
#: (step, run, rank)
Key = tuple[int, str, int]


class Start:
    """What one start has reported. `source` is the tier that it should resume from."""

    def __init__(self, plan: Plan, source: str | None = None) -> None:
        self.plan, self.source = plan, source
        self._events: dict[str, list[Event]] = {}
        self.states: dict[Key, Event] = {}
        #: The steps that the script has reached, in rising order from its first one.
        self.steps: list[int] = []
        #: The exit code, if the script has ended by itself.
        self.code: int | None = None
        self.timed_out = False
        self.output = b""

    def events(self, kind: str) -> list[Event]:
        return self._events.get(kind, [])

    def run(
        self, command: list[str], timeout_s: float, verbose: bool, is_done: Callable[[], bool]
    ) -> None:
        """Runs the script until it ends, fails, times out or `is_done`, and kills what is left."""
        folders = str(Path(__file__).with_name("startup")), os.environ.get("PYTHONPATH")
        variables = {
            PLAN: json.dumps(self.plan),
            COPIES: str(copies(self.plan.folder)),
            "PYTHONPATH": os.pathsep.join(filter(None, folders)),
            "CUBLAS_WORKSPACE_CONFIG": os.environ.get("CUBLAS_WORKSPACE_CONFIG", ":4096:8"),
            "PYTHONUNBUFFERED": "1",
            "TIERKEEP_AGENT": "off",
            "TIERKEEP_RAM_DIR": self.plan.ram_dir,
            "TIERKEEP_STATE_DIR": self.plan.folder,
            # A release without `rehearse` would save to the real run. This makes it raise instead.
            "TIERKEEP_MAX_FAILURES": "upgrade the script's tierkeep to use `tierkeep rehearse`",
        }
        # torchrun gives each worker a session of its own. This way, orphans become our children.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        inherited = _children()
        self.plan.events.touch()
        with subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=os.environ | variables,
            start_new_session=True,
        ) as process:
            try:
                self._follow(process, timeout_s, verbose, is_done)
            finally:
                process.kill()
                process.wait()
                while left := _children() - inherited:
                    for pid in left:
                        os.kill(pid, signal.SIGKILL)
                    for pid in left:
                        os.waitpid(pid, 0)

    def _follow(
        self,
        process: subprocess.Popen[bytes],
        timeout_s: float,
        verbose: bool,
        is_done: Callable[[], bool],
    ) -> None:
        assert process.stdout is not None
        pipes, rest, progress = [process.stdout.fileno()], b"", time.monotonic()
        with self.plan.events.open("rb") as events:
            while not (
                self.code is not None or self.timed_out or self.events("error") or is_done()
            ):
                self.code = process.poll()
                if select.select(pipes, [], [], 0.02)[0]:
                    data = os.read(pipes[0], 1 << 20)
                    pipes = pipes if data else []
                    self.output = (self.output + data)[-_OUTPUT_BYTES:]
                    if verbose:
                        sys.stderr.buffer.write(data)
                        sys.stderr.flush()
                *lines, rest = (rest + events.read()).split(b"\n")
                for event in map(json.loads, lines):
                    if self._add(event):
                        progress = time.monotonic()
                self.timed_out = time.monotonic() - progress > timeout_s

    def _add(self, event: Event) -> bool:
        """Returns whether the script has reached a new step."""
        if event["kind"] == "state":
            self.states.setdefault((event["step"], event["run"], event["rank"]), event)
        elif event["kind"] != "step":
            self._events.setdefault(event["kind"], []).append(event)
        elif not self.steps or event["step"] > self.steps[-1]:
            self.steps.append(event["step"])
            return True
        return False

    def is_waiting(self) -> bool:
        """Whether all ranks have reported their last step."""
        waiting = {event["pid"] for event in self.events("waiting")}
        return bool(waiting) and all(
            state["pid"] in waiting and self.is_complete(key) for key, state in self.states.items()
        )

    def is_complete(self, key: Key) -> bool:
        """Whether all saving ranks have reported the step and run of `key`."""
        return all((*key[:2], rank) in self.states for rank in self.states[key]["savers"])


def _children() -> set[int]:
    found = set()
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):  # The process has ended.
            parent = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()[1]
            if int(parent) == os.getpid():
                found.add(int(name))
    return found
