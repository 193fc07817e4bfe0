"""`Policy`: the arguments of `Checkpointer` that decide when and how it saves."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._checks import setting, switch
from tierkeep._base.settings._table import AUTO, having, passed, value
from tierkeep._run import _stop
from tierkeep.errors import InvalidError

#: The multiples of these settings stay for ever.
KEPT = ("keep_every", "object_keep_every")
_INTERVALS = ("every_minutes", "disk_every", "object_every")


def chosen_every(options: Mapping[str, Any]) -> int | str:
    """The value of `every`. If other settings count steps or minutes, it is 1 by default."""

    def given(name: str) -> str:
        return str(setting(name, options.get(name), ""))

    counts = any(map(given, _INTERVALS)) or "1" in map(given, KEPT)
    every: int | str = 1 if counts and not given("every") else value("every", options)
    return every


class Policy:
    """Checks the arguments, and adds environment variables and defaults."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        def is_set(name: str) -> bool:
            return bool(setting(name, arguments[name], "") != "")

        every = chosen_every(arguments)
        self.every = every if isinstance(every, int) else 1
        self.pause_s: float = 60 * value("every_minutes", arguments)
        #: With `every="auto"`: the user's bytes a day for the disk and the bucket. The schedule is
        #: in the core (`checkpointer/auto.rs`).
        self.auto: tuple[int | None, ...] | None = None
        if every != "auto":
            for name in passed(AUTO, arguments):
                raise InvalidError(f'{name} limits only every="auto": pass that, or remove {name}')
        elif self.pause_s:
            raise InvalidError('every="auto" chooses the time between saves: remove every_minutes')
        else:
            self.auto = tuple(value(name, arguments) for name in having(AUTO))
        #: Nobody has chosen when to save.
        self.is_default = every == "auto" and not is_set("every")
        self.capture: str = value("capture", arguments)
        #: None: scheduled saves wait for a slow tier, and are skipped during an outage.
        self.busy: str | None = value("busy", arguments) if is_set("busy") else None
        self.max_failures: int = value("max_failures", arguments) or sys.maxsize
        self.stop_signals = _stop.numbers(arguments["stop_signals"])
        self.check_state = bool(value("check_state", arguments))
        #: Whether tierkeep looks for tensors that are identical on several ranks.
        self.compares_ranks = arguments["replicated"] is None and switch(
            "TIERKEEP_REPLICATED", default=True
        )

    def set_every(self, every: int) -> None:
        self.every, self.auto, self.is_default = every, None, False

    def check_tiers(self, settings: Mapping[str, Any]) -> None:
        """Refuses settings that select by divisibility, which irregular steps would rarely meet."""
        for tier in ("disk", "object"):
            if self.auto and (every := settings.get(f"{tier}_every", 1)) != 1:
                raise InvalidError(
                    f'every="auto" chooses the steps for each tier: remove {tier}_every = {every}. '
                    f"To write less, set {tier}_bytes_per_day_max"
                )
