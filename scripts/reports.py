"""What the stages and tests of a run have cost, from the files that they leave in build/reports."""

import json
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

REPORTS = Path("build/reports")
TIMES = REPORTS / "stages.json"
COSTS = REPORTS / "costs.txt"
SHOWN_TESTS = 10


class Time(NamedTuple):
    """A row of the table of stages."""

    name: str
    seconds: float
    cpu_seconds: float

    def __str__(self) -> str:
        return f"{self.seconds:7.0f} {self.cpu_seconds:7.0f}  {self.name}"


def clear() -> None:
    shutil.rmtree(REPORTS, ignore_errors=True)


def costs() -> list[tuple[float, str]]:
    """The CPU seconds and the name of each test, the most expensive first."""
    found = []
    for case in cases():
        for used in case.iterfind("properties/property[@name='cpu_seconds']"):
            found.append(
                (float(used.attrib["value"]), f"{case.get('classname')} {case.get('name')}")
            )
    for report in REPORTS.glob("*.cpu"):
        # The shell also writes a line if a signal has ended a test.
        for user, system, name in re.findall(r"^([\d.]+) ([\d.]+) (.*)", report.read_text(), re.M):
            found.append((float(user) + float(system), name))
    return sorted(found, reverse=True)


def cases() -> Iterator[ElementTree.Element]:
    for report in REPORTS.glob("*.xml"):
        yield from ElementTree.parse(report).iter("testcase")


def skips() -> Counter[str]:
    """How many tests were skipped for each reason."""
    reasons: Counter[str] = Counter()
    for case in cases():
        for skip in case.iter("skipped"):
            reasons[skip.get("message", "no reason")] += 1
    # Rust has no skipped tests. Those that return early call `tierkeep::testing::skip`.
    for report in REPORTS.glob("*.skips"):
        reasons.update(report.read_text().splitlines())
    return reasons


def add(stages: list[Time], seconds: float) -> str:
    """Adds stages that took `seconds` together to the report. Returns the report's summary."""
    REPORTS.mkdir(parents=True, exist_ok=True)
    *earlier, total = (
        map(Time._make, json.loads(TIMES.read_text())) if TIMES.exists() else [Time("total", 0, 0)]
    )
    rows = [*earlier, *stages]
    rows.append(Time("total", total.seconds + seconds, sum(row.cpu_seconds for row in rows)))
    TIMES.write_text(json.dumps(rows))
    table = ["seconds     CPU  stage", *map(str, rows)]
    measured = costs()
    tests = [f"{cpu:7.2f}  {name}" for cpu, name in measured]
    COSTS.write_text("\n".join([*table, "", "    CPU  test", *tests, ""]))
    if not measured:
        return "\n".join(table)
    reasons = skips()
    return "\n".join(
        [
            f"    CPU  most expensive tests (all are in {COSTS})",
            *tests[:SHOWN_TESTS],
            f"{sum(cpu for cpu, _ in measured):7.1f}  all {len(measured)} measured tests",
            "",
            f"{reasons.total():7}  skipped tests, not counting those of other tiers",
            *(f"{count:7}  {reason}" for reason, count in reasons.most_common()),
            "",
            *table,
        ]
    )
