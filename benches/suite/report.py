"""Turns one run into benches/RESULTS.md."""

from __future__ import annotations

import os
import platform
import re
import textwrap
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

from harness import THREADS

COLUMNS = {
    "stall": "Stall, s",
    "lost": "Training lost, s",
    "durable": "On disk after, s",
    "ram": "Restore from RAM, s",
    "hot": "Restore from a hot disk, s",
    "cold": "Restore from a cold disk, s",
    "cpu": "CPU of a save, s",
    "memory": "Extra memory, GB",
}
#: Pairs of rows that run the same code in these columns.
CONTROLS = {
    ("tierkeep", "tierkeep, again"): tuple(COLUMNS),
    ("torch.save", "torch.save, mmap"): ("stall", "lost", "durable", "cpu"),
}
PACKAGES = (
    "torch", "transformers", "lightning", "accelerate", "deepspeed", "safetensors",
    "orbax-checkpoint", "torch_checkpointing",
)  # fmt: skip


@dataclass
class Run:
    build: str
    size: str
    tools_size: str
    rounds: int = 0
    lines: list[list[str]] = field(default_factory=list)
    trials: list[dict[str, Any]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def values(self, tool: str, column: str) -> list[Any]:
        return [row[column] for row in self.trials if row["tool"] == tool and column in row]

    def medians(self, column: str) -> dict[str, float]:
        tools = dict.fromkeys(row["tool"] for row in self.trials if column in row)
        return {tool: median(self.values(tool, column)) for tool in tools}

    def cell(self, tool: str, column: str) -> str:
        found = self.values(tool, column)
        if not found or isinstance(found[0], str):
            return "".join(found)
        digits = 3 if column in ("stall", "ram", "hot") else 2
        return f"{median(found):.{digits}f} ({min(found):.2f}-{max(found):.2f})"


def machine() -> str:
    facts = dict(re.findall(r"^(.+?)\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.M))
    name = platform.machine()
    if "cpu family" in facts:
        name = f"{facts['model name']} (family {facts['cpu family']}, model {facts['model']})"
    return f"{name}, {len(os.sched_getaffinity(0))} cores"


def table(head: list[str], lines: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in [head, ["---"] * len(head), *lines])


def paragraph(text: str) -> str:
    return textwrap.fill(text, 130, break_on_hyphens=False)


def page(run: Run) -> str:
    parts = [
        "# Benchmarks",
        "`make bench` writes this page from one run. See the [method and other "
        "measurements](README.md).",
        paragraph(
            f"{machine()}, Linux {platform.release().partition('-')[0]}; tierkeep "
            f"{version('tierkeep')} ({run.build}), "
            f"{', '.join(f'{name} {version(name)}' for name in PACKAGES)}. "
            f"tierkeep and the baselines get {THREADS} threads."
        ),
    ]
    if run.lines:
        head = ["Measurement", "Result", "Baseline", "Its result", "Ratio", "Target"]
        about = f"The state has {run.size}. Medians of {run.rounds} or {2 * run.rounds} rounds."
        parts += ["## Speed", about, table(head, run.lines)]
    if run.trials:
        parts += tools_section(run)
    errors = run.errors + [f"{row['tool']}: {row['error']}" for row in run.trials if "error" in row]
    if errors:
        parts += ["## Failed trials", "\n".join(f"- `{error}`" for error in errors)]
    return "\n\n".join(parts) + "\n"


def tools_section(run: Run) -> list[str]:
    tools = dict.fromkeys(row["tool"] for row in run.trials)
    columns = COLUMNS | {"flip": "A flipped bit", "full": "A full disk"}
    lines = [[tool, *(run.cell(tool, column) for column in columns)] for tool in tools]
    controls = [f"Control: {one} / {other}" for one, other in CONTROLS]
    return [
        "## Beside other tools",
        f"The state has {run.tools_size}. Medians of {len(run.values('tierkeep', 'stall'))} "
        "rounds, with the minimum and the maximum in brackets.",
        table(["Tool", *columns.values()], lines),
        "### Where tierkeep loses",
        "A control divides two rows that run the same code. It is bold if they differ by more "
        "than 10 %.",
        table(
            ["Column", "Tools with a lower median", *controls],
            [[title, *comparison(run, column)] for column, title in COLUMNS.items()],
        ),
    ]


def comparison(run: Run, column: str) -> list[str]:
    medians = run.medians(column)
    if "tierkeep" not in medians:
        return ["not measured"]
    better = [n for n in medians if medians[n] < medians["tierkeep"] and "tierkeep" not in n]
    cells = ["; ".join(sorted(better, key=medians.__getitem__)) or "none"]
    for (one, other), columns in CONTROLS.items():
        if column in columns and one in medians and medians.get(other):
            ratio = round(medians[one] / medians[other], 2)
            cells.append(f"{ratio:.2f}" if 0.9 <= ratio <= 1.1 else f"**{ratio:.2f}**")
        else:
            cells.append("")
    return cells
