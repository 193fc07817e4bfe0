"""A pytest plugin for the tiers of tests: `--tier default|slow|system|long`, once or more often.

A test is in the last of these tiers that it or its file is marked with. Files without a test of a
chosen tier are not imported. What is named on the command line runs whatever its tier.
`--selection FILE` chooses tiers for each file: it names a JSON object that maps paths to tiers.

`@pytest.mark.sample(N)` keeps N evenly spaced cases of a parametrised test in its tier, beginning
with the first, and moves the other cases to the long tier.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Collection
from pathlib import Path

import pytest

#: Seconds that one test may take, with its fixtures. The limits are for tests that hang.
TIME_LIMITS = {"default": 400, "slow": 600, "system": 600, "long": 3600}

_MARKER = re.compile(r"pytest\.mark\.(\w+)")
#: The statement, with its indented lines.
_FILE_MARKERS = re.compile(r"^pytestmark = .*(?:\n +.*)*", re.M)


def _last_tier(markers: Collection[str]) -> str:
    return next((tier for tier in reversed(TIME_LIMITS) if tier in markers), "default")


def tier_of_file(path: Path) -> str:
    """Reads the file's `pytestmark`. An import may need packages that only its tier installs."""
    statements = _FILE_MARKERS.findall(path.read_text())
    return _last_tier(_MARKER.findall("".join(statements)))


@functools.cache
def _read_selection(file: Path) -> dict[Path, set[str]]:
    of_files = json.loads(file.read_text())
    return {Path(path).absolute(): set(tiers) for path, tiers in of_files.items()}


def _chosen(config: pytest.Config, path: Path) -> set[str]:
    if file := config.getoption("selection"):
        return _read_selection(Path(file)).get(path, set())
    return set(config.getoption("tier") or ["default"])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIME_LIMITS, action="append", help="a tier of tests to run")
    parser.addoption("--selection", help="a JSON file with the tiers to run of each test file")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """pytest does not ask this for a file that is named on the command line."""
    if not collection_path.match("test_*.py"):
        return None
    of_file = tier_of_file(collection_path)
    markers = ["default", *_MARKER.findall(collection_path.read_text())]
    possible = {_last_tier([of_file, marker]) for marker in markers}
    if "sample" in markers:
        possible.add("long")
    return None if possible & _chosen(config, collection_path) else True


def _mark_cases_outside_samples(items: list[pytest.Item]) -> None:
    tables: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("sample") and not item.get_closest_marker("long"):
            tables.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in tables.values():
        (size,) = cases[0].get_closest_marker("sample").args
        sample = {place * len(cases) // size for place in range(size)}
        for place, case in enumerate(cases):
            if place not in sample:
                case.add_marker(pytest.mark.long)


@pytest.hookimpl(tryfirst=True)  # `-k` must not change the samples, and `-m` must see the marks.
def pytest_collection_modifyitems(
    session: pytest.Session, config: pytest.Config, items: list[pytest.Item]
) -> None:
    _mark_cases_outside_samples(items)
    chosen, others = [], []
    for item in items:
        tier = _last_tier([marker.name for marker in item.iter_markers()])
        # `make test-hosts` runs without pytest-timeout.
        if getattr(config.option, "timeout", 0) is None:
            item.add_marker(pytest.mark.timeout(TIME_LIMITS[tier]))  # A test's own mark is first.
        runs = tier in _chosen(config, item.path) or session.isinitpath(item.path)
        (chosen if runs else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen
