"""Runs targets of the Makefile in order, then prints their times and the slowest tests.

It stops at the first target that fails. The tests' times come from the JUnit reports that the
targets leave in build/reports.

    python scripts/stages.py lint build test-rust
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

REPORTS = Path("build/reports")
SLOWEST = 10


def cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def slowest_tests() -> list[tuple[float, str]]:
    tests = [
        (float(case.get("time", 0)), f"{case.get('classname')} {case.get('name')}")
        for report in REPORTS.glob("*.xml")
        for case in ElementTree.parse(report).iter("testcase")
    ]
    return sorted(tests, reverse=True)[:SLOWEST]


def main(stages: list[str]) -> int:
    shutil.rmtree(REPORTS, ignore_errors=True)
    REPORTS.mkdir(parents=True)
    lines, total, code = [], 0.0, 0
    for stage in stages:
        print(f"== {stage}", flush=True)
        start, cpu_start = time.monotonic(), cpu_seconds()
        code = subprocess.run(["make", "--no-print-directory", stage]).returncode
        seconds, cpu = time.monotonic() - start, cpu_seconds() - cpu_start
        total += seconds
        lines.append(f"{seconds:7.0f} {cpu:7.0f}  {stage}{' FAILED' if code else ''}")
        if code:
            break
    print("\nseconds  slowest tests")
    for seconds, name in slowest_tests():
        print(f"{seconds:7.1f}  {name}")
    print("\nseconds     CPU  stage", *lines, f"{total:7.0f} {'':7}  total", sep="\n")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
