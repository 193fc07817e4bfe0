"""Formats the cells, for the terminal and for the manual."""

from __future__ import annotations

import re
from importlib.metadata import version
from pathlib import Path

from loaders.scenarios import Scenario
from loaders.verdicts import Cell, Outcome, Verdict

PAGE = Path(__file__).parents[4] / "docs/reference/loaders.md"
#: The part of the page that `summary` returns.
GENERATED = re.compile(r"^\| Loader \|.*?^Versions: .*?\.$", re.MULTILINE | re.DOTALL)
PACKAGES = [
    ["torch", "torchdata", "datasets", "accelerate", "litdata", "tensorflow-cpu"],
    ["webdataset", "mosaicml-streaming", "grain", "lightning", "albumentations"],
]


def summary(titles: dict[str, str], scenarios: list[Scenario], cells: list[Cell]) -> str:
    """The table, in which libraries with the same results share a row, and the versions.

    `titles` has the title of each library, by its name.
    """
    groups: dict[tuple[str, ...], list[str]] = {}
    for name, title in titles.items():
        results = tuple(cell.verdict.value for cell in cells if cell.library == name)
        groups.setdefault(results, []).append(title)
    rows = [["Loader", *(scenario.title for scenario in scenarios)]]
    rows += [["<br>".join(group), *results] for results, group in groups.items()]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    versions = ",\n".join(", ".join(map(_release, names)) for names in PACKAGES)
    return "\n".join([*lines, "", f"Versions: {versions}."])


def details(cells: list[Cell], *, is_verbose: bool) -> str:
    lines = []
    for cell in cells:
        if cell.verdict is Verdict.EXACT and not cell.own and not is_verbose:
            continue
        title = f"{cell.library} / {cell.scenario}"
        seconds = f" ({cell.seconds:.1f} s)" if is_verbose else ""
        lines.append(f"- {title}: {cell.verdict.value}: {_described(cell.outcome)}{seconds}")
        if cell.own:
            lines.append(f"  - its own resume: {_described(cell.own)}")
        lines.extend(f"  - warning: {text}" for text in cell.warnings)
        if is_verbose and cell.outcome.error:
            lines.append(cell.outcome.error.trace)
    return "\n".join(lines)


def _release(package: str) -> str:
    return f"{package} {version(package).partition('+')[0]}"


def _described(outcome: Outcome) -> str:
    if outcome.error:
        return outcome.error.text
    counts = enumerate(zip(outcome.missed, outcome.repeated, strict=True))
    parts = [
        f"epoch {epoch} misses {missed} rows and repeats {repeated}"
        for epoch, (missed, repeated) in counts
        if missed or repeated
    ] or ["every row once"]
    return "; ".join(filter(None, [*parts, outcome.difference]))
