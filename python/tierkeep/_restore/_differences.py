"""`Differences`: everything in which a checkpoint does not fit a state, for one error."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Literal

from tierkeep._state._paths import Keys, place
from tierkeep.errors import MismatchError

logger = logging.getLogger("tierkeep")

#: The argument `strict` of `restore`. True: a name that only one side has is an error. `"state"`: a
#: name that only the state has is an error. False: neither is.
Strict = bool | Literal["state"]

NOT_SAVED = "not in the checkpoint"
NOT_LIVE = "in the checkpoint, not in the state"
_LINES_MAX = 20


class Differences:
    """The differences that the planning of one restore has found."""

    def __init__(self, strict: Strict) -> None:
        #: A tensor or an object that only the state has is an error.
        self.strict = bool(strict)
        #: One that only the checkpoint has is an error too.
        self.strict_both = strict is True
        #: What messages call the checkpoint.
        self.name = "the checkpoint"
        #: The state has values that the saved tree lacks. Another rank may have saved them.
        self.lacks = False
        #: Logged after the restore has succeeded.
        self.warnings: list[str] = []
        self._lines: list[str] = []
        self._hints: dict[str, None] = {}
        self._is_error = False
        self._skipped: dict[str, list[str]] = {"the state": [], "the checkpoint": []}

    def add(self, where: Keys | str, what: str, hint: str | None = None) -> None:
        """Records an error. Each `hint` is printed once, below all differences."""
        self._lines.append(f"{where if isinstance(where, str) else place(where)}: {what}")
        self._is_error = True
        if hint is not None:
            self._hints[hint] = None

    def only_in_state(self, keys: Keys) -> None:
        """Records a tensor or an object that the checkpoint lacks."""
        self.lacks = True
        if self.strict:
            self.add(keys, NOT_SAVED)
        else:
            self._skipped["the state"].append(place(keys))

    def only_in_checkpoint(self, keys: Keys) -> None:
        """Records a tensor or an object that the state lacks."""
        if self.strict:
            self._lines.append(f"{place(keys)}: {NOT_LIVE}")
            self._is_error |= self.strict_both
        else:
            self._skipped["the checkpoint"].append(place(keys))

    def check(self) -> None:
        """Raises a `MismatchError` with all differences, if one of them is an error."""
        if not self._is_error:
            return
        lines, count = self._lines, len(self._lines)
        text = [f"{self.name} does not fit the state: {count} difference{'s' * (count > 1)}"]
        text += [f"  {line}" for line in lines[:_LINES_MAX]]
        if count > _LINES_MAX:
            text.append(f"  and {count - _LINES_MAX} more (the exception's `differences` has all)")
        sides = [any(line.endswith(end) for line in lines) for end in (NOT_SAVED, NOT_LIVE)]
        if any(sides):
            text.append("restore(state, strict=False) restores what both have")
        if all(sides):
            text.append("restore(state, rename={old: new}) restores a tensor that has a new name")
        raise MismatchError("\n".join([*text, *self._hints]), lines)

    def warn(self) -> None:
        """Logs the warnings, and the names that `strict=False` has left out."""
        skipped = [
            f"{len(paths)} name{'s' * (len(paths) > 1)} that only {side} has ({some(paths)})"
            for side, paths in self._skipped.items()
            if paths
        ]
        if skipped:
            logger.warning("restore(strict=False) left out %s", " and ".join(skipped))
        for warning in self.warnings:
            logger.warning("%s", warning)


def some(paths: Sequence[str], count: int = 3) -> str:
    """The first of many paths, for a message."""
    return ", ".join(paths[:count]) + ", ..." * (len(paths) > count)
