"""Runs `tierkeep export` with the steps that need a Python library.

The command in Rust parses the arguments, and chooses and checks the checkpoint. If it cannot
finish, it describes the rest as a task (`node-agent/src/export/python.rs`).
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tierkeep import _tierkeep
from tierkeep._base._files import sync
from tierkeep._cli.export._stored import TaskCheckpoint
from tierkeep.errors import CheckpointNotFoundError, CorruptError, InvalidError, TierkeepError

_MFD_CLOEXEC = 1
_EXIT_CODES: dict[type, int] = {InvalidError: 2, CheckpointNotFoundError: 3, CorruptError: 4}


def export(arguments: list[str]) -> int:
    """Runs the command with these arguments, and returns its exit code."""
    # Python's own handler would act on Ctrl-C only after the command has ended.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # It has no name, because options may be secrets, and a pod may have no temporary directory.
    # conda's builds of Python lack `os.memfd_create`.
    with open(ctypes.CDLL(None).memfd_create(b"tierkeep-task", _MFD_CLOEXEC), "w+b") as file:
        flag = f"--python-task=/proc/self/fd/{file.fileno()}"
        code = _tierkeep.command(["tierkeep", *_with(arguments, flag)])
        text = file.read()
    if code or not text:
        return code
    task = json.loads(text)
    try:
        if task["kind"] == "download":
            return export(_with(arguments, f"--downloaded={_download(**task['details'])}"))
        (_write_file if task["kind"] == "lightning" else _write)(task)
    except ModuleNotFoundError as error:
        print(f"error: this export needs the Python module {error.name}", file=sys.stderr)
        print("hint: run the command in the job's Python environment", file=sys.stderr)
        return 2
    except (TierkeepError, OSError) as error:
        print(f"error: {error}", *getattr(error, "__notes__", ()), file=sys.stderr)
        return _EXIT_CODES.get(type(error), 1)
    return 0


def _with(arguments: list[str], flag: str) -> list[str]:
    end = arguments.index("--") if "--" in arguments else len(arguments)
    return [*arguments[:end], flag, *arguments[end:]]


def _download(name: str, patterns: list[str]) -> str:
    from huggingface_hub import snapshot_download

    repository, _, revision = name.partition("@")
    try:
        return snapshot_download(repository, revision=revision or None, allow_patterns=patterns)
    except Exception as error:  # The errors of the library's HTTP client have no common type.
        reason = str(error).strip().partition("\n")[0]
        raise CheckpointNotFoundError(
            f"--config {name} is not a folder, and its download from the Hub failed ({reason}). "
            "Check the name; a private model needs HF_TOKEN"
        ) from error


def _write_file(task: dict[str, Any]) -> None:
    to = Path(task["to"])
    with _staged(to.parent) as folder:
        importlib.import_module("tierkeep._cli.export._lightning").write(folder / to.name, task)
    if task["json"]:
        data = {key: task[key] for key in ("step", "attempt", "to")}
        print(json.dumps(data | {"format": "lightning", "bytes": to.stat().st_size}, indent=2))
    else:
        print(f"step {task['step']} of attempt {task['attempt']}: written to {_shown(task['to'])}")


def _shown(path: str) -> str:
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in path)


def _write(task: dict[str, Any]) -> None:
    with _staged(Path(task["to"])) as folder:
        writer = importlib.import_module(f"tierkeep._cli.export._{task['kind']}")
        stored = TaskCheckpoint(task)
        writer.write(stored, folder, task)
        files = sorted(os.listdir(folder))
        size = sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
    if stored.manager is not None and task["details"].get("is_default"):
        print(
            "note: to resume the job without tierkeep, export with --format native",
            file=sys.stderr,
        )
    is_model = task["kind"] == "merge"
    if task["json"]:
        data = {key: task[key] for key in ("step", "attempt", "to")}
        data.update(format="safetensors" if is_model else task["kind"], bytes=size, files=files)
        print(json.dumps(data, indent=2))
    else:
        tool = stored.manager if task["kind"] == "native" else task["kind"]
        what = "the merged model" if is_model else f"the state for {tool}"
        to = _shown(task["to"])
        line = f"step {task['step']} of attempt {task['attempt']}: {what} written to {to}"
        print(line, *(files if is_model else ()), sep="\n  ")


@contextlib.contextmanager
def _staged(to: Path) -> Iterator[Path]:
    """A folder whose content moves to `to` when all of it is written. Nothing is replaced."""
    for number in (signal.SIGINT, signal.SIGTERM):  # These must remove the unfinished files.
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    is_new = not to.is_dir()
    to.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix=".tierkeep-", dir=to) as name:
            folder = Path(name).absolute()
            yield folder
            # Loaders look for these first.
            last = (".metadata", "model.safetensors", "model.safetensors.index.json")
            names = sorted(os.listdir(folder), key=last.__contains__)
            if taken := [one for one in names if (to / one).exists()]:
                raise FileExistsError(f"{to / taken[-1]} already exists: choose another name")
            for path in folder.rglob("*"):
                sync(path)
            for one in names:
                (folder / one).rename(to / one)
        sync(to)
    finally:
        if is_new and not os.listdir(to):
            to.rmdir()
