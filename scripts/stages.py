"""Runs targets of the Makefile in order, then prints their times, and what the tests have cost.

Targets that are joined by `+` run at the same time. The first one prints as it runs, and the
others' output follows, except with --interleave. No target is made twice, and nothing starts after
a failure. The figures of the tests come from the reports that the targets leave in build/reports.

    python scripts/stages.py lint build+docs test-rust
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

REPORTS = Path("build/reports")
SHOWN_TESTS = 10


class Stage(NamedTuple):
    target: str
    seconds: float
    cpu_seconds: float
    code: int
    #: What it printed, unless that went straight to the terminal.
    output: str

    def __str__(self) -> str:
        failed = " FAILED" if self.code else ""
        return f"{self.seconds:7.0f} {self.cpu_seconds:7.0f}  {self.target}{failed}"


def make(target: str, *, is_shown: bool, done: list[str]) -> Stage:
    command = ["make", "--no-print-directory", *(f"--old-file={old}" for old in done), target]
    with tempfile.TemporaryFile("w+", errors="replace") as held:
        output = None if is_shown else held
        start = time.monotonic()
        process = subprocess.Popen(command, stdout=output, stderr=output)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        seconds, cpu_seconds = time.monotonic() - start, usage.ru_utime + usage.ru_stime
        held.seek(0)
        return Stage(target, seconds, cpu_seconds, process.returncode, held.read())


def make_together(targets: list[str], *, interleave: bool, done: list[str]) -> list[Stage]:
    with ThreadPoolExecutor(len(targets)) as pool:
        futures = [
            pool.submit(make, target, is_shown=interleave or target == targets[0], done=done)
            for target in targets
        ]
        made: list[Stage] = []
        for target, future in zip(targets, futures, strict=True):
            if made and not future.done():
                print(f"waiting for {target}", flush=True)
            made.append(future.result())
        return made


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


def print_tests() -> None:
    measured = costs()
    if not measured:
        return
    (REPORTS / "costs.txt").write_text("".join(f"{cpu:7.2f}  {name}\n" for cpu, name in measured))
    print(f"\n    CPU  most expensive tests (all are in {REPORTS}/costs.txt)")
    for cpu, name in measured[:SHOWN_TESTS]:
        print(f"{cpu:7.1f}  {name}")
    print(f"{sum(cpu for cpu, _ in measured):7.1f}  all {len(measured)} measured tests")
    reasons = skips()
    print(f"\n{reasons.total():7}  skipped tests, not counting those of other tiers")
    for reason, count in reasons.most_common():
        print(f"{count:7}  {reason}")


def main(groups: list[str], *, interleave: bool) -> int:
    shutil.rmtree(REPORTS, ignore_errors=True)
    REPORTS.mkdir(parents=True)
    stages: list[Stage] = []
    start, code = time.monotonic(), 0
    for group in groups:
        print(f"== {group}", flush=True)
        targets, done = group.split("+"), [stage.target for stage in stages]
        made = make_together(targets, interleave=interleave, done=done)
        for stage in sorted(made[1:], key=lambda stage: bool(stage.code)):
            if stage.output:
                print(f"== {stage.target}", stage.output, sep="\n", end="", flush=True)
        stages += made
        if code := max(abs(stage.code) for stage in made):
            break
    print_tests()
    total = f"{time.monotonic() - start:7.0f} {'':7}  total"
    print("\nseconds     CPU  stage", *stages, total, sep="\n")
    return code


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--interleave", action="store_true")
    parser.add_argument("groups", nargs="+")
    options = parser.parse_args()
    try:
        sys.exit(main(options.groups, interleave=options.interleave))
    except KeyboardInterrupt:
        sys.exit(130)
