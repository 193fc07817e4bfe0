"""`RetentionCheck`: warns where a script's saves leave out a step that it wants to keep.

The core sees to it that such a step stays once it is saved. It does not know `every`.
"""

from __future__ import annotations

import logging
import math
import os
import shlex
from collections.abc import Mapping
from typing import Any

from tierkeep._tierkeep import Save

logger = logging.getLogger("tierkeep")


class RetentionCheck:
    """What the `settings` of one Checkpointer keep, if `step` saves at multiples of `every`."""

    def __init__(self, settings: Mapping[str, Any], every: int) -> None:
        self._settings, self._every = settings, every
        self._leads = settings["rank"] == min(settings["savers"])
        # For each setting that keeps steps for ever: its value, and which steps reach its tier.
        self._multiples: dict[str, tuple[int, int]] = {
            name: (settings[name], math.lcm(every, settings[schedule]))
            for name, schedule in (
                ("keep_every", "disk_every"),
                ("object_keep_every", "object_every"),
            )
            if settings.get(name)
        }

    def check_multiples(self) -> None:
        """Warns if the schedules leave out steps that should stay for ever."""
        for name, (kept, reach) in self._multiples.items():
            if self._leads and kept > reach and kept % reach:
                logger.warning(
                    "%s=%d keeps only the multiples of %d, because only multiples of %d get to "
                    "that tier: set it to one of those",
                    name,
                    kept,
                    math.lcm(kept, reach),
                    reach,
                )

    def singles_out(self, step: int) -> bool:
        """Whether `step` stays for ever, and other multiples of `every` do not."""
        return any(
            kept > self._every and step % math.lcm(kept, reach) == 0
            for kept, reach in self._multiples.values()
        )

    def was_closed(self, newest: Save) -> None:
        """Warns if the job has ended and no tier below RAM gets its last step."""
        now = newest.progress()
        is_due = newest.is_due_for_disk or newest.is_due_for_object
        if self._leads and now.ram and not is_due and self._settings["agent"] is None:
            run = shlex.quote(os.fsdecode(self._settings["destination"]))
            logger.warning(
                "step %d, the last one, is only in memory, because the schedule leaves it out. To "
                "keep it if this machine is lost, run `tierkeep restore %s --step %d --to %s`",
                newest.step,
                run,
                newest.step,
                shlex.quote(self._settings["object"]) if "object" in self._settings else run,
            )

    def gc_flags(self) -> str:
        """The flags with which `tierkeep gc` keeps the newest step and those that should stay."""
        words = ["--keep-last", "1"]
        for name in ("keep_every", "keep_best", "metric", "mode"):
            if self._settings.get(name):
                words += [f"--{name.replace('_', '-')}", str(self._settings[name])]
        return shlex.join(words)
