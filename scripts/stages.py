"""Runs targets of the Makefile in order, then prints their times, and what the tests have cost.

    python scripts/stages.py lint compile+docs test-python+test-rust,types

Targets that are joined by `+` run at the same time, and those joined by `,` one after the other.
The first of such lanes prints as it runs, and the others' output follows, except with --interleave.
No target is made twice, and nothing starts after a failure. With APPEND_REPORTS set, the report
also has the stages and tests of the previous run.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import reports


class Stage(NamedTuple):
    target: str
    seconds: float
    cpu_seconds: float
    code: int
    #: What it printed, unless that went straight to the terminal.
    output: str

    def time(self) -> reports.Time:
        name = f"{self.target} FAILED" if self.code else self.target
        return reports.Time(name, self.seconds, self.cpu_seconds)


class Run:
    """The stages that have ended. `variables` are for make, as in `NAME=value`."""

    def __init__(self, variables: Sequence[str], *, interleave: bool) -> None:
        self._variables = variables
        self._interleave = interleave
        self.stages: list[Stage] = []

    @property
    def code(self) -> int:
        return max((abs(stage.code) for stage in self.stages), default=0)

    def _make(self, target: str, *, is_shown: bool) -> Stage:
        done = [f"--old-file={stage.target}" for stage in self.stages]
        command = ["make", "--no-print-directory", *done, *self._variables, target]
        with tempfile.TemporaryFile("w+", errors="replace") as held:
            output = None if is_shown else held
            start = time.monotonic()
            process = subprocess.Popen(command, stdout=output, stderr=output)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            seconds, cpu_seconds = time.monotonic() - start, usage.ru_utime + usage.ru_stime
            held.seek(0)
            return Stage(target, seconds, cpu_seconds, process.returncode, held.read())

    def _make_lane(self, lane: str, *, is_shown: bool) -> None:
        for target in lane.split(","):
            if not self.code:
                self.stages.append(self._make(target, is_shown=is_shown))

    def make_group(self, group: str) -> None:
        print(f"== {group}", flush=True)
        lanes, before = group.split("+"), len(self.stages)
        with ThreadPoolExecutor(len(lanes)) as pool:
            futures = [
                pool.submit(self._make_lane, lane, is_shown=self._interleave or lane == lanes[0])
                for lane in lanes
            ]
            for lane, future in zip(lanes, futures, strict=True):
                if lane != lanes[0] and not future.done():
                    print(f"waiting for {lane}", flush=True)
                future.result()
        for stage in sorted(self.stages[before:], key=lambda stage: bool(stage.code)):
            if stage.output:
                print(f"== {stage.target}", stage.output, sep="\n", end="", flush=True)


def main(groups: Sequence[str], variables: Sequence[str] = (), *, interleave: bool = False) -> int:
    # Tests start make too, and must not inherit this.
    if not os.environ.pop("APPEND_REPORTS", None):
        reports.clear()
    run, start = Run(variables, interleave=interleave), time.monotonic()
    try:
        for group in groups:
            if not run.code:
                run.make_group(group)
    except KeyboardInterrupt:
        return 130
    print(f"\n{reports.add([stage.time() for stage in run.stages], time.monotonic() - start)}")
    return run.code


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--interleave", action="store_true")
    parser.add_argument("groups", nargs="+")
    options = parser.parse_args()
    sys.exit(main(options.groups, interleave=options.interleave))
