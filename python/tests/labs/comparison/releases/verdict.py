"""Compares the facts of two builds, and sorts the differences into intended ones and failures."""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

from comparison.releases.facts import Facts


def _change(old: str, new: str) -> str:
    if "\n" not in old + new:
        return f"{old} -> {new}"
    lines = list(difflib.ndiff(old.splitlines(True), new.splitlines(True)))
    removed = "".join(line[2:] for line in lines if line.startswith("-"))
    added = "".join(line[2:] for line in lines if line.startswith("+"))
    return f"{removed!r} -> {added!r}"


def differences(released: Sequence[Facts], current: Sequence[Facts]) -> list[str]:
    """One line for each fact that differs after a start."""
    lines = []
    for number, (old, new) in enumerate(zip(released, current, strict=True), 1):
        for name in sorted(old.keys() | new.keys()):
            if old.get(name) != new.get(name):
                change = _change(old.get(name, "none"), new.get(name, "none"))
                lines.append(f"start {number}: {name}: {change}")
    return lines


def failures(lines: Sequence[str], intended: Mapping[str, str]) -> list[str]:
    """The differences that are not intended, and the intended ones that did not occur."""
    found = [line for line in lines if not any(fnmatchcase(line, it) for it in intended)]
    for pattern in intended:
        if not any(fnmatchcase(line, pattern) for line in lines):
            found.append(f"listed as intended, but did not occur: {pattern}")
    return found


def flaw(released: Sequence[Facts]) -> str | None:
    """Why a program proves nothing: one that fails on both builds has no differences."""
    for number, facts in enumerate(released, 1):
        allowed = ("0",) if number == len(released) else ("0", "-9", "-15", "143")
        if facts["exit code"] not in allowed:
            return f"start {number} exits with {facts['exit code']}"
        if facts.get("reached its stop") == "False":
            return f"start {number} ends before its stop"
    for name, value in released[-1].items():
        if name.startswith("exit code of ") and value != "0":
            return f"the {name} is {value}"
    return None
