"""Saves and resumes through the trainers, and through other libraries' checkpoint code."""

from __future__ import annotations

import workloads
from harness import forked

from wide_cases.base import Input, Row, megabytes

#: The keys of `trainers.TRAINERS` and `libraries.LIBRARIES`. Only a case imports those modules,
#: because their libraries would slow every fork.
TRAINERS = ("`training_state`", "Accelerate", "Lightning", "the Trainer")
LIBRARIES = (
    "stall through DCP",
    "stall through Orbax",
    "synchronous save through torch_checkpointing",
)


def _gpt(given: Input) -> workloads.State:
    width, layers, words = 16 * given.count(4, 40), given.count(2, 8), given.count(500, 40_000)
    return workloads.in_float32((width, layers, words))


def trainer(name: str, given: Input) -> list[Row]:
    from trainers import saves, start

    source, run = _gpt(given), given.folder / "run"
    got = forked(saves, name, run, source, given.rounds)
    resumes = [forked(start, name, run, source) for _ in range(given.rounds)]
    what = f"through {name}, {megabytes(workloads.bytes_of(source))}"
    return [
        (f"stall {what}", got["save"], "a copy", got["copy"]),
        (f"resume {what}", resumes, "a copy", got["copy"]),
    ]


def library(name: str, given: Input) -> list[Row]:
    from libraries import saves

    got = saves(given.folder, name, source := _gpt(given), given.rounds)
    return [
        (f"{name}, {megabytes(workloads.bytes_of(source))}", got["save"], "a copy", got["copy"])
    ]
