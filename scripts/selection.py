"""Chooses the tests for a set of changed files, from the table in selection.toml."""

import fnmatch
import re
import tomllib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

TESTS = "python/tests/"


@dataclass(frozen=True)
class Area:
    """An entry of the table, whose head explains the fields."""

    files: list[str]
    stages: list[str] = field(default_factory=list)
    rust: list[str] = field(default_factory=list)
    quick: list[str] = field(default_factory=list)
    python: list[str] = field(default_factory=list)
    naming: str | None = None


@dataclass
class Selection:
    #: Targets of the Makefile that run in full.
    stages: set[str] = field(default_factory=set)
    #: Parts of the names of slow Rust tests.
    rust: set[str] = field(default_factory=set)
    #: Test files below `TESTS` whose quick tests run, and those whose tests of all tiers run.
    quick: set[str] = field(default_factory=set)
    python: set[str] = field(default_factory=set)
    #: Changed files that any test may depend on.
    unknown: list[str] = field(default_factory=list)


def read_areas() -> list[Area]:
    table = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    return [Area(**entry) for entry in table["area"]]


def read_suite(root: Path) -> dict[str, str]:
    """The text of each Python file of the tests, by its path below `TESTS`."""
    folder = root / TESTS
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*.py")}


def is_test(path: str) -> bool:
    return PurePosixPath(path).match("test_*.py")


def matching(paths: Collection[str], patterns: list[str]) -> set[str]:
    return {path for pattern in patterns for path in fnmatch.filter(paths, pattern)}


def _reference(path: str) -> re.Pattern[str]:
    """How a file imports or starts this file of the tests. A lab's package counts as one file."""
    folder, *rest = PurePosixPath(path).parts
    name = re.escape(PurePosixPath(rest[0] if rest else folder).stem)
    if folder == "labs" and len(rest) > 1:
        return re.compile(rf"""(import|from) {name}\b|["'/]{name}["'/.]""")
    return re.compile(rf"""(import|from) {name}\b|\b{name}\.py\b|"-m", "{name}\"""")


def _users(paths: set[str], suite: Mapping[str, str]) -> set[str]:
    """These files of the tests, and all that use them, directly or through others."""
    found, unread = set(paths), list(paths)
    while unread:
        reference = _reference(unread.pop())
        new = [path for path, text in suite.items() if path not in found and reference.search(text)]
        found.update(new)
        unread += new
    return found


def select(changed: Iterable[str], areas: list[Area], suite: Mapping[str, str]) -> Selection:
    chosen, tests = Selection(), set(filter(is_test, suite))
    for path in changed:
        own = [area for area in areas if matching([path], area.files)]
        for area in own:
            chosen.stages.update(area.stages)
            chosen.rust.update(area.rust)
            chosen.quick |= matching(tests, area.quick)
            chosen.python |= matching(tests, area.python)
            if area.naming is not None:
                name = re.compile(area.naming.replace("NAME", re.escape(PurePosixPath(path).name)))
                chosen.python |= {test for test in tests if name.search(suite[test])}
        if path.startswith(TESTS) and not own:
            users = _users({path.removeprefix(TESTS)}, suite)
            chosen.python |= users & tests
            if "conftest.py" in users or not (users & tests or is_test(path)):
                chosen.unknown.append(path)
        elif not own:
            chosen.unknown.append(path)
    chosen.quick -= chosen.python
    return chosen
