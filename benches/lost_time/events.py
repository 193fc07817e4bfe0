"""The file in which the ranks of one start record what they have done, and when."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Events:
    path: Path
    ranks: int

    def record(self, kind: str, step: int = 0, **details: object) -> None:
        event = {"kind": kind, "step": step, "at": time.monotonic(), **details}
        with self.path.open("a") as file:
            file.write(json.dumps(event) + "\n")

    def read(self, kind: str) -> list[dict[str, Any]]:
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def times(self, kind: str) -> dict[int, float]:
        """For each step at which all ranks have recorded `kind`, when the last one did."""
        by_step: dict[int, list[float]] = {}
        for event in self.read(kind):
            by_step.setdefault(event["step"], []).append(event["at"])
        return {step: max(times) for step, times in by_step.items() if len(times) == self.ranks}
