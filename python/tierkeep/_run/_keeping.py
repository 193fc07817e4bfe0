"""`RetentionCheck`: warns where a script's saves leave out a step that it wants to keep.

The core sees to it that such a step stays once it is saved. It does not know `every`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Any

logger = logging.getLogger("tierkeep")


class RetentionCheck:
    """What the `settings` of one Checkpointer keep, if `step` saves at multiples of `every`."""

    def __init__(self, settings: Mapping[str, Any], every: int) -> None:
        self._every = every
        self._leads = settings["rank"] == min(settings["savers"])
        self._multiples: dict[str, int] = {}
        for name in ("keep_every", "object_keep_every"):
            if (steps := settings.get(name) or 0) > every and steps not in self._multiples.values():
                self._multiples[name] = steps
        self._has_checked = False

    def check_multiples(self) -> None:
        """Warns once if `every` leaves out steps that should stay for ever."""
        if self._has_checked:
            return
        self._has_checked = True
        for name, kept in self._multiples.items():
            if self._leads and kept % self._every:
                logger.warning(
                    "%s=%d keeps only the multiples of %d, because only multiples of %d are "
                    "saved: set it to one of those",
                    name,
                    kept,
                    math.lcm(kept, self._every),
                    self._every,
                )

    def singles_out(self, step: int) -> bool:
        """Whether `step` stays for ever, and other multiples of `every` do not."""
        return any(step % math.lcm(kept, self._every) == 0 for kept in self._multiples.values())
