"""Makes the tables and the picture of `make bench-peers` from its trials."""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from table import TOOLS

Rows = list[dict[str, Any]]

COLUMNS = {
    "stall": "stall, s",
    "lost": "training lost, s",
    "durable": "on disk after, s",
    "ram": "restore from RAM, s",
    "hot": "from a hot disk, s",
    "cold": "from a cold disk, s",
    "cpu": "CPU of a save, s",
    "memory": "extra memory, GB",
}
#: The columns and the workload of the README's table and of the picture.
SHORT, HEADLINE = ("stall", "lost", "durable", "cold", "memory"), "1 GB"


def values(rows: Rows, tool: str, workload: str, column: str) -> list[Any]:
    own = (row for row in rows if (row["tool"], row["workload"]) == (tool, workload))
    return [row[column] for row in own if column in row]


def cell(found: list[float], has_spread: bool) -> str:
    if not found:
        return ""
    spread = f" ({min(found):.2f}-{max(found):.2f})" if len(found) > 1 else " (once)"
    return f"{statistics.median(found):.2f}{spread if has_spread else ''}"


def table(head: list[str], lines: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in [head, ["---"] * len(head), *lines])


def write(rows: Rows, machine: str, into: Path) -> str:
    """Writes `peers.md` and `peers.png`. Returns the text."""
    names = [name for name in TOOLS if any(row["tool"] == name for row in rows)]
    workloads = list(dict.fromkeys(row["workload"] for row in rows if row["tool"] in TOOLS))
    limits = {n: values(rows, "limits", HEADLINE, n) for n in ("memcpy", "fio write", "fio read")}
    versions = sorted({package for name in names for package in TOOLS[name].packages})
    short = [
        [
            name,
            *(cell(values(rows, name, HEADLINE, column), False) for column in SHORT),
            *("".join(values(rows, name, "faults", fault)) for fault in ("flip", "full")),
        ]
        for name in names
    ]
    parts = [
        f"{machine}; {', '.join(versions)}. Medians of {len(limits['memcpy'])}, with the least and "
        "the most in brackets. The machine's limits for 1 GB, in seconds: "
        + ", ".join(f"{name} {cell(found, True)}" for name, found in limits.items())
        + ".",
        table([HEADLINE, *(COLUMNS[c] for c in SHORT), "a flipped bit", "a full disk"], short),
    ]
    for workload in (workload for workload in workloads if workload != "faults"):
        lines = [[n, *(cell(values(rows, n, workload, c), True) for c in COLUMNS)] for n in names]
        parts.append(table([workload, *COLUMNS.values()], lines))
    last = {(row["tool"], row["workload"]): row["error"] for row in rows if "error" in row}
    errors = [f"- {tool}, {workload}: {error}" for (tool, workload), error in last.items()]
    if errors:
        parts += ["These trials did not run:", "\n".join(sorted(errors))]
    text = "\n\n".join(parts) + "\n"
    (into / "peers.md").write_text(text)
    draw(rows, names, machine).savefig(into / "peers.png", dpi=100)
    return text


def draw(rows: Rows, names: list[str], machine: str) -> Figure:
    figure = Figure(figsize=(12, 3.8), layout="constrained")
    figure.suptitle(f"A GPT with Adam, {HEADLINE}: shorter is better. {machine}", fontsize=10)
    for axes, column in zip(figure.subplots(1, len(SHORT), sharey=True), SHORT, strict=True):
        for place, name in enumerate(names):
            if found := values(rows, name, HEADLINE, column):
                middle = statistics.median(found)
                spread = [[middle - min(found)], [max(found) - middle]]
                colour = "#0072b2" if name == "tierkeep" else "#bbb"
                bar = axes.barh(place, middle, xerr=spread, color=colour, ecolor="#666")
                axes.bar_label(bar, fmt="%.2f", padding=3, fontsize=8)
        axes.set_title(COLUMNS[column], fontsize=10)
        axes.set_yticks(range(len(names)), names)
        axes.set_ylim(len(names) - 0.4, -0.6)
        axes.margins(x=0.2)
        axes.spines[["top", "right"]].set_visible(False)
    return figure
