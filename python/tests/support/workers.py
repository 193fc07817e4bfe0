"""A pytest plugin that decides which xdist worker runs which file, with `--dist loadfile`.

Each group of files below is collected and run by one worker only, so the others do not import its
frameworks, and its tests never run at the same time. Other files go to whichever worker is free.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

#: A file is in the first group whose pattern it contains, also in a script that it starts.
GROUPS = (
    re.compile(r"pytest\.mark\.heartbeats"),
    re.compile(r"(import|from) (test_)?(transformers|accelerate|peft)\b"),
    re.compile(r"(import|from) (jax|flax|orbax)\b"),
    re.compile(r"(import|from) (test_)?(lightning|deepspeed)\b"),
)

#: The slowest of the other files start first, so that all workers end at about the same time.
SLOWEST = ("test_sharded", "test_dcp", "test_ranks", "test_zoo")

_POSITIONS = pytest.StashKey[dict[Any, int]]()


def _is_on(config: pytest.Config) -> bool:
    return bool(config.getoption("dist") == "loadfile" and config.getoption("numprocesses"))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Gives a worker its groups. One that replaces a crashed worker gets that worker's."""
    if _is_on(node.config):
        positions = node.config.stash.setdefault(_POSITIONS, {})
        positions[node] = position = next(
            n for n in itertools.count() if n not in positions.values()
        )
        node.workerinput["position"] = position


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    node.config.stash.get(_POSITIONS, {}).pop(node, None)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    worker = getattr(config, "workerinput", {})
    if "position" not in worker or not collection_path.match("test_*.py"):
        return None
    group = _group(collection_path)
    is_foreign = group is not None and group % worker["workercount"] != worker["position"]
    return is_foreign or None


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config) -> Scheduler | None:
    return Scheduler(config) if _is_on(config) else None


def _file(test: str) -> str:
    return test.partition("::")[0]


@functools.cache
def _group(path: Path) -> int | None:
    text = path.read_text()
    return next((number for number, pattern in enumerate(GROUPS) if pattern.search(text)), None)


def _urgency(path: Path) -> int:
    if _group(path) is not None:
        return -1
    return SLOWEST.index(path.stem) if path.stem in SLOWEST else len(SLOWEST)


class Scheduler:
    """xdist's `Scheduling` protocol. Its own schedulers need all workers to collect all tests."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self.collection_is_completed = False
        #: Of each worker: the tests that it has collected, and those that it was sent.
        self._collected: dict[Any, list[str]] = {}
        self._sent: dict[Any, list[str]] = {}
        #: The tests that no worker was sent yet, by file.
        self._waiting: dict[str, list[str]] = {}

    @property
    def nodes(self) -> list[Any]:
        return list(self._sent)

    @property
    def has_pending(self) -> bool:
        return bool(self._waiting) or any(self._sent.values())

    @property
    def tests_finished(self) -> bool:
        return self.collection_is_completed and not self.has_pending

    def add_node(self, node: Any) -> None:
        self._sent[node] = []

    def add_node_collection(self, node: Any, collection: Sequence[str], *_: object) -> None:
        self._collected[node] = list(collection)
        tests = dict.fromkeys(itertools.chain(*self._collected.values()))
        # For the progress in percent, and the exit code if this worker has no test.
        self._config.pluginmanager.getplugin("session").testscollected = len(tests)
        all_there = len(self._collected) == self._config.getoption("numprocesses")
        if all_there and not self.collection_is_completed:
            self.collection_is_completed = True
            for test in tests:
                self.mark_test_pending(test)

    def mark_test_pending(self, item: str) -> None:
        self._waiting.setdefault(_file(item), []).append(item)

    def mark_test_complete(self, node: Any, item_index: int, duration: float = 0) -> None:
        self._sent[node].remove(self._collected[node][item_index])
        self._feed(node)

    def remove_node(self, node: Any) -> str | None:
        """Returns the test that the worker crashed in, if any. Its other tests wait again."""
        self._collected.pop(node, None)
        crashed, *others = self._sent.pop(node) or [None]
        for test in others:
            self.mark_test_pending(test)
        return crashed

    def schedule(self) -> None:
        for node in self._collected:
            self._feed(node)

    def _feed(self, node: Any) -> None:
        """A worker starts a test only when it knows the next one, or that there is none."""
        collected = self._collected[node]
        while len(self._sent[node]) < 2 and not node.shutting_down:
            files = {_file(test) for test in collected} & self._waiting.keys()
            if not files:
                node.shutdown()
                return
            by_name = sorted(files, key=os.path.basename)
            first = min(by_name, key=lambda file: _urgency(self._config.rootpath / file))
            tests = self._waiting.pop(first)
            self._sent[node] += tests
            node.send_runtest_some([collected.index(test) for test in tests])
