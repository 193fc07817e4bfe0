"""Reads a finished run from Python and with the command. All files are in the page cache."""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import fsspec
import torch
from harness import THREADS, in_turns
from safetensors.torch import load_file, save_file
from workloads import State, bytes_of, copy_into

import tierkeep
from wide_cases.base import Input, Row, megabytes


def _finished_run(given: Input) -> tuple[State, Path, Path]:
    torch.set_num_threads(THREADS)
    elements, run, file = given.count(10_000, 2_500_000), given.folder / "run", given.folder / "f"
    state = {
        f"w{n}": torch.randn(round(elements * given.dice.uniform(0.5, 1.5))) for n in range(32)
    }
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
    save_file(state, file)
    for path in run.rglob("*.safetensors"):
        path.read_bytes()  # A save bypasses the page cache.
    return state, run, file


def reading(given: Input) -> list[Row]:
    state, run, file = _finished_run(given)
    numbers = itertools.count()

    def full_run() -> None:
        with tierkeep.Checkpointer(given.folder / str(next(numbers))) as ckpt:
            ckpt.save(1, state)

    def synced_file() -> None:
        save_file(state, path := given.folder / str(next(numbers)))
        subprocess.run(["sync", path], check=True)

    def init_from() -> None:
        tierkeep.Checkpointer(given.folder / "new", init_from=file).restore(state, read_only=True)

    def through_fsspec() -> bytes:
        with fsspec.open(f"tierkeep://{run}/step-1/rank-0.safetensors") as opened:
            return bytes(opened.read())

    works = {
        "load": lambda: tierkeep.load(run),
        "clones": lambda: [one.clone() for one in load_file(file).values()],
        "init": init_from,
        "copies": lambda: copy_into(state, load_file(file)),
        "fsspec": through_fsspec,
        "read": file.read_bytes,
        "whole": full_run,
        "synced": synced_file,
    }
    got, size = in_turns(works, given.rounds), megabytes(bytes_of(state))
    return [
        (f"`tierkeep.load`, {size}", got["load"], "safetensors", got["clones"]),
        (f"`init_from`, {size}", got["init"], "safetensors", got["copies"]),
        (f"fsspec, {size}", got["fsspec"], "reading a file", got["read"]),
        (f"open, save and close, {size}", got["whole"], "safetensors and `sync`", got["synced"]),
    ]


def commands(given: Input) -> list[Row]:
    state, run, file = _finished_run(given)
    out, command = given.folder / "out.safetensors", Path(sys.executable).with_name("tierkeep")

    def call(*words: object) -> None:
        out.unlink(missing_ok=True)
        shutil.rmtree(given.folder / "new", ignore_errors=True)
        subprocess.run([*map(str, words)], check=True, capture_output=True)

    nothing, size = (sys.executable, "-c", "pass"), megabytes(bytes_of(state))
    pairs = {
        (f"`export`, {size}", "`cp`"): ((command, "export", run, "--to", out), ("cp", file, out)),
        (f"`verify`, {size}", "`cksum`"): ((command, "verify", run), ("cksum", file)),
    }
    if not given.is_large:
        folder = ("--folder", given.folder / "output")
        launch = (command, "run", *folder, given.folder / "new", "--", *nothing)
        pairs |= {
            ("`ls`", "starting Python"): ((command, "ls", run), nothing),
            ("`run` of an empty script", "starting Python"): (launch, nothing),
            ("`import tierkeep`", "`import numpy`"): (
                (sys.executable, "-c", "import tierkeep"),
                (sys.executable, "-c", "import numpy"),
            ),
        }
    rows = []
    for (what, base), (ours, theirs) in pairs.items():
        got = in_turns({"ours": partial(call, *ours), "base": partial(call, *theirs)}, given.rounds)
        rows.append((what, got["ours"], base, got["base"]))
    return rows
