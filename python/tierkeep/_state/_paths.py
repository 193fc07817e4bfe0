"""Paths in a state, and the patterns that select them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from tierkeep._tierkeep import join_path, path_matches
from tierkeep.errors import InvalidError

#: The keys that lead from the root of a state to a value.
Keys = tuple[Any, ...]


def place(keys: Keys) -> str:
    """The path of a value, for messages."""
    return join_path(keys) if keys else "the state"


class Include:
    """Glob patterns over escaped paths. Callers also include everything below a path
    that matches.
    """

    def __init__(self, patterns: Iterable[str] | None) -> None:
        if isinstance(patterns, str):
            patterns = (patterns,)
        # `model/*` means all of `model`.
        self.patterns = None if patterns is None else [p.removesuffix("/*") for p in patterns]
        self.unused = set(self.patterns or ())

    def __call__(self, keys: Keys) -> bool:
        if not self.patterns:
            return self.patterns is None
        path = join_path(keys) if keys else "*"
        hits = [pattern for pattern in self.patterns if path_matches(pattern, path)]
        self.unused.difference_update(hits)
        return bool(hits)

    def covers(self, keys: Keys) -> bool:
        """Whether a pattern matches this path or one of its parents."""
        return self.patterns != [] and any(self(keys[:depth]) for depth in range(len(keys) + 1))

    def alias(self, name: str, key: str) -> None:
        """Makes the patterns that begin with the key `name` begin with `key` instead."""
        for index, pattern in enumerate(self.patterns or ()):
            if self.patterns and pattern.partition("/")[0] == name:
                self.patterns[index] = key + pattern.removeprefix(name)
                self.unused = self.unused - {pattern} | {self.patterns[index]}

    def check(self) -> None:
        if self.unused:
            raise InvalidError(
                f"include: nothing in the checkpoint matches {', '.join(sorted(self.unused))}"
                " (restore can include a part of a module, but other objects only entirely)"
            )


class Exclude(Include):
    """Glob patterns like those of `Include`: a value at a path that matches keeps its live value.
    `name` is the argument that error messages name, because `grow` uses this class too.
    """

    def __init__(self, patterns: Iterable[str] | None = None, name: str = "exclude") -> None:
        super().__init__(patterns or ())
        self._name = name

    def __bool__(self) -> bool:
        return bool(self.patterns)

    def may_match_below(self, keys: Keys) -> bool:
        """False if no pattern can match a path below this one."""
        if not self.patterns:
            return False
        path = f"{join_path(keys)}/" if keys else ""
        starts = (re.split(r"[*?[]", pattern)[0] for pattern in self.patterns)
        return any(path.startswith(start) or start.startswith(path) for start in starts)

    def add(self, patterns: Iterable[str]) -> None:
        """Adds patterns that need not match anything."""
        self.patterns = [*(self.patterns or ()), *patterns]

    def check(self) -> None:
        """Raises an error if a pattern has matched nothing."""
        if self.unused:
            unused = ", ".join(sorted(self.unused))
            where = "in the state or the checkpoint"
            raise InvalidError(f"{self._name}: nothing {where} matches {unused}")
