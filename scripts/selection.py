"""Chooses the tests for a set of changed files, from the table in selection.toml."""

import fnmatch
import re
import tomllib
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

TESTS = "python/tests/"
#: An import, the name of a script, the argument of `python -m`, or a folder of the labs.
_REFERENCE = re.compile(r'(?:import|from) (\w+)|\b(\w+)\.py\b|"-m", "(\w+)|LABS / "(\w+)')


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


def _module(path: str) -> str:
    """The name by which others use this file of the tests. A lab's package counts as one file."""
    parts = PurePosixPath(path).parts
    return PurePosixPath(parts[min(1, len(parts) - 1)]).stem


def _direct_users(suite: Mapping[str, str]) -> dict[str, set[str]]:
    """The files that import or start each module."""
    users = defaultdict(set)
    for path, text in suite.items():
        for names in _REFERENCE.findall(text):
            users["".join(names)].add(path)
    return users


def _with_users(path: str, direct: Mapping[str, set[str]]) -> set[str]:
    """This file of the tests, and all that use it, directly or through others."""
    found, unread = {path}, [path]
    while unread:
        new = direct.get(_module(unread.pop()), set()) - found
        found |= new
        unread += new
    return found


def select(changed: Collection[str], areas: list[Area], suite: Mapping[str, str]) -> Selection:
    chosen, tests = Selection(), set(filter(is_test, suite))
    without_area = set(changed)
    for area in areas:
        if not (own := matching(changed, area.files)):
            continue
        without_area -= own
        chosen.stages.update(area.stages)
        chosen.rust.update(area.rust)
        chosen.quick |= matching(tests, area.quick)
        chosen.python |= matching(tests, area.python)
        if area.naming is not None:
            names = "|".join({re.escape(PurePosixPath(path).name) for path in own})
            pattern = re.compile(area.naming.replace("NAME", names))
            chosen.python |= {test for test in tests if pattern.search(suite[test])}
    direct = _direct_users(suite) if without_area else {}
    for path in sorted(without_area):
        users = _with_users(path.removeprefix(TESTS), direct) if path.startswith(TESTS) else set()
        chosen.python |= users & tests
        if "conftest.py" in users or not any(map(is_test, users)):
            chosen.unknown.append(path)
    chosen.quick -= chosen.python
    return chosen
