"""Starts the script of a plan, on a node that can be wiped.

Each start is forked from a process that has imported the trainer. So the command beneath the real
`tierkeep run` is a stand-in: it passes its environment to that start, and ends as the start does.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import processes
from agents import COMMAND
from repository import LABS

from comparison.plan import Interruption, Plan

UNDISTURBED = Interruption("none", 0)

STAND_IN = """
import json, os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print(json.dumps(dict(os.environ)), flush=True)
if (code := int(sys.stdin.readline() or 1)) < 0:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(-code)
sys.exit(code)
"""


class Start(NamedTuple):
    interruption: Interruption
    code: int
    records: list[Any]
    errors: str

    def all(self, kind: str) -> list[Any]:
        return [value for name, value in self.records if name == kind]


class Node:
    """The run's directory stands for shared storage, so it survives a wipe."""

    def __init__(self, plan: Plan, root: Path, ram: Path) -> None:
        self._plan, self._root, self._ram = plan, root, ram
        self._variables = {"TIERKEEP_RAM_DIR": str(ram), "TIERKEEP_AGENT": "off"}
        if plan.way == "run" and plan.options["every"]:
            self._variables["TIERKEEP_EVERY"] = str(plan.options["every"])

    def wipe(self) -> None:
        for folder in (self._ram, self._root / "out"):
            shutil.rmtree(folder, ignore_errors=True)

    def restore_folder(self) -> None:
        processes.ended(self._wrap("true"))

    def export_messages(self) -> str:
        command = [
            COMMAND,
            "export",
            self._root / "run",
            "--prefix=model",
            "--to=model.safetensors",
        ]
        options = {"env": os.environ | self._variables, "cwd": self._root, "text": True}
        return subprocess.run(command, capture_output=True, **options).stderr

    def start(self, interruption: Interruption = UNDISTURBED) -> Start:
        if self._plan.way in ("plain", "callback"):
            return self._fork(interruption, None, {})
        start = Start(interruption, 1, [], "")
        with self._wrap(sys.executable, "-IS", "-c", STAND_IN) as wrapper:
            try:
                if line := wrapper.stdout.readline():
                    added = dict(json.loads(line).items() - os.environ.items())
                    start = self._fork(interruption, wrapper.pid, added)
                _, log = wrapper.communicate(f"{start.code}\n", timeout=120)
            finally:
                wrapper.kill()
        warnings = [["warning", text] for text in re.findall(r"(?:warning|error): (.*)", log)]
        return Start(interruption, wrapper.returncode, start.records + warnings, start.errors + log)

    def _wrap(self, *command: str) -> subprocess.Popen[str]:
        flags = ["--folder", self._root / "out"] if self._plan.way == "folder" else []
        if self._plan.trainer == "accelerate":
            flags += ["--steps", "step_{step}", "--done", "DONE"]
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [COMMAND, "run", self._root / "run", *flags, "--", *command],
            stdin=pipe, stdout=pipe, stderr=pipe, text=True,
            env=os.environ | self._variables, cwd=self._root,
        )  # fmt: skip

    def _fork(self, interruption: Interruption, wrapper: int | None, added: Any) -> Start:
        request = self._plan._asdict()
        request |= {name: str(self._root / name) for name in ("run", "out", "own", "records")}
        request |= {"interruption": interruption, "wrapper": wrapper, "variables": added}
        source = f"import {self._plan.trainer}, comparison.probe; comparison.probe.main()"
        process = processes.python(source, cwd=LABS, **self._variables)
        try:
            _, errors = process.communicate(json.dumps(request), timeout=120)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            raise
        records = list(map(json.loads, (self._root / "records").read_text().splitlines()))
        return Start(interruption, process.wait(), records, errors)


@contextlib.contextmanager
def new_node(plan: Plan) -> Iterator[Node]:
    with (
        tempfile.TemporaryDirectory(prefix="tierkeep-test-") as root,
        tempfile.TemporaryDirectory(prefix="tierkeep-test-", dir="/dev/shm") as ram,
    ):
        yield Node(plan, Path(root), Path(ram, "ram"))
