"""Runs the starts of a program with one build of tierkeep, and gathers the facts of each."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import launching
import processes
from repository import python_path
from shared_memory import RAM_PARENT

from comparison.releases import facts
from comparison.releases.program import Program, Start

_SERVER = processes.OwnServer(
    sys.executable,
    "comparison.releases.frameworks",
    **python_path(),
    PYTHONHASHSEED="0",
    OMP_NUM_THREADS="1",
    CUDA_VISIBLE_DEVICES="",
    DS_ACCELERATOR="cpu",
    JAX_PLATFORMS="cpu",
    HF_HUB_OFFLINE="1",
    GLOO_SOCKET_IFNAME="lo",
)
_PROBE = "import comparison.releases.probe; comparison.releases.probe.main()"


class Observation(NamedTuple):
    facts: facts.Facts
    #: Standard error is not compared, because messages may improve.
    errors: str


class _Machine:
    def __init__(self, program: Program, tree: Path, package: Path, root: Path, ram: Path) -> None:
        self._program = program
        self._ram = ram
        self._folder = root / "job"
        self._records = root / "records"
        (self._folder / "bucket").mkdir(parents=True)
        script = root / "train.py"
        script.write_text(self._expand(program.text(tree)))
        self._variables = {
            "TIERKEEP_RAM_DIR": str(ram),
            "TIERKEEP_AGENT": "off",
            "PYTHONPATH": str(package),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            **program.variables,
        }
        self._request = {
            "script": script,
            "imports": program.path(tree).parent,
            "package": package,
            "folder": self._folder,
            "records": self._records,
            "before": program.before,
            "weights": program.weights,
        }

    def _expand(self, text: str) -> str:
        return text.replace("$PWD", str(self._folder))

    def _wipe(self) -> None:
        for path in (*self._ram.iterdir(), *self._folder.iterdir()):
            if not path.is_dir():
                path.unlink()
            elif path.name != "bucket":
                shutil.rmtree(path)

    def _run(self, start: Start, seed: int) -> tuple[int, str, str]:
        def fork(launcher: str | None) -> processes.Process:
            request = self._request | dataclasses.asdict(start)
            request |= {"seed": seed, "launcher": launcher}
            return _SERVER.python(_PROBE, json.dumps(request, default=str), **self._variables)

        if self._program.launcher is None:
            return processes.ended(fork(None), 300)
        arguments = [self._expand(word) for word in self._program.launcher.split()]
        return launching.run(arguments, fork, self._folder, **self._variables)

    def observe(self, start: Start, seed: int) -> Observation:
        if start.is_new_machine:
            self._wipe()
        self._records.write_text("")
        code, output, errors = self._run(start, seed)
        records = [json.loads(line) for line in self._records.read_text().splitlines()]
        found = facts.of_process(code, output.replace(str(self._folder), "$PWD"), records)
        if start.stop_after_update or start.stop_after_save:
            found["reached its stop"] = str(["stop", ""] in records)
        runs = [self._expand(run) for run in self._program.runs]
        found |= facts.of_files(self._folder, [facts.folder_of(run, self._folder) for run in runs])
        for run in runs:
            found |= facts.of_run(run, self._folder, os.environ | self._variables, code < 0)
        return Observation(found, errors)


def observe(program: Program, tree: Path, package: Path) -> list[Observation]:
    """`tree` has the release's files, and `package` is the folder to import tierkeep from."""
    with (
        tempfile.TemporaryDirectory() as root,
        tempfile.TemporaryDirectory(dir=RAM_PARENT) as ram,
    ):
        os.chmod(root, 0o755)  # As on a file system that a team shares.
        machine = _Machine(program, tree, package, Path(root).resolve(), Path(ram))
        # Each start has another seed, so that a generator that was not restored shows.
        return [machine.observe(start, seed) for seed, start in enumerate(program.starts, 100)]
