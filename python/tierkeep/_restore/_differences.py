"""`Differences`: everything in which a checkpoint does not fit a state, for one error."""

from __future__ import annotations

import logging
from typing import Literal

from tierkeep._base import _advice
from tierkeep._base._advice import some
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
        #: The paths that only one side has, among the errors.
        self._only: dict[str, list[str]] = {NOT_SAVED: [], NOT_LIVE: []}
        self._skipped: dict[str, list[str]] = {"the state": [], "the checkpoint": []}

    def add(self, where: Keys | str, what: str, hint: str | None = None) -> None:
        """Records an error. Each `hint` is printed once, below all differences."""
        path = where if isinstance(where, str) else place(where)
        self._lines.append(f"{path}: {what}")
        self._is_error = True
        if what in self._only:
            self._only[what].append(path)
        if hint:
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
            self._only[NOT_LIVE].append(place(keys))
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
        text += filter(None, _how_to_match(self._only[NOT_LIVE], self._only[NOT_SAVED]))
        raise MismatchError("\n".join([*text, *self._hints]), lines)

    def warn(self) -> None:
        """Logs the warnings, and the names that `strict=False` has left out."""
        skipped = [
            f"{len(paths)} name{'s' * (len(paths) > 1)} that only {side} has ({some(paths)})"
            for side, paths in self._skipped.items()
            if paths
        ]
        if skipped:
            logger.warning("the restore left out %s", " and ".join(skipped))
        for warning in self.warnings:
            logger.warning("%s", warning)


def _how_to_match(old: list[str], new: list[str]) -> list[str]:
    """Lines of advice for the paths that only the checkpoint has, and those only in the state."""
    if not old:
        return [_advice.offer("{} restores what both have", "strict=False")] if new else []
    if renames := _likely_renames(old, new):
        # `strict=False` would drop a complete entry, such as the optimizer.
        return [_advice.offer("If only the name has changed, use {}", f"rename={renames}")]
    lines = []
    if new:
        lines.append(_advice.offer("If only a name has changed, use {}", "rename={old: new}"))
    drops = "If you no longer need the saved values that the state lacks, {} drops them"
    return [*lines, _advice.offer(drops, "strict=False")]


def _likely_renames(old: list[str], new: list[str]) -> dict[str, str]:
    """Pairs top-level entries if one name abbreviates the other, as `optim` does `optimizer`."""
    renames: dict[str, str] = {}
    for path in old[:_LINES_MAX]:
        # Not by a ratio of equal letters, which would pair the layers `fc1` and `fc2`.
        similar = [one for one in new if one.startswith(path) or path.startswith(one)]
        if "/" not in path and len(similar) == 1 and similar[0] not in renames.values():
            renames[path] = similar[0]
    return renames
