"""Runs parts, which are lists of checks. A check that fails or hangs does not stop the others."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from launch import FailedError, Launcher, SkippedError, launcher
from report import Outcome, Report, verdict_of

#: Returns a sentence for the report, or raises an error.
Check = Callable[[Launcher], str]


class InconclusiveError(Exception):
    """A check has found no fault, but cannot prove that there is none."""


@dataclass
class Part:
    name: str
    checks: dict[str, Check]
    #: The time limit of each check.
    limit_s: float
    #: How many checks run at the same time.
    width: int = 1


class Runner:
    def __init__(self, report: Report, log: Path, limit_s: float) -> None:
        self.report, self.log = report, log
        self.deadline = time.monotonic() + limit_s

    def stop(self, *_: object) -> None:
        self.deadline = 0

    def run(self, stages: Sequence[Sequence[Part]]) -> None:
        """Runs the stages in order, and the parts of each stage side by side."""
        for part in (part for stage in stages for part in stage):
            self.report.parts[part.name] = [Outcome(name) for name in (part.name, *part.checks)]
        self.report.write()
        for stage in stages:
            threads = [threading.Thread(target=self._part, args=[part]) for part in stage]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    def _part(self, part: Part) -> None:
        begun = time.monotonic()
        summary, *outcomes = self.report.parts[part.name]
        with ThreadPoolExecutor(part.width) as pool:
            list(pool.map(lambda outcome: self._check(part, outcome), outcomes))
        summary.verdict, summary.seconds = verdict_of(outcomes), time.monotonic() - begun
        self.report.write()

    def _check(self, part: Part, outcome: Outcome) -> None:
        begun, label = time.monotonic(), f"{part.name}: {outcome.name}"

        def is_late() -> bool:
            return time.monotonic() > min(self.deadline, begun + part.limit_s)

        try:
            if is_late():
                raise FailedError("not started, because the run had no time left")
            with launcher(label, self.log, is_late) as own:
                outcome.verdict, outcome.detail = "passed", part.checks[outcome.name](own)
        except SkippedError as error:
            outcome.verdict, outcome.detail = "skipped", str(error)
        except InconclusiveError as error:
            outcome.verdict, outcome.detail = "inconclusive", str(error)
        except Exception as error:
            outcome.verdict, outcome.detail = "FAILED", str(error)
            if not isinstance(error, FailedError):
                traceback.print_exc()
        outcome.seconds = time.monotonic() - begun
        print(f"{label}: {outcome.verdict} in {outcome.seconds:.0f} s\n", end="", flush=True)
        self.report.write()
