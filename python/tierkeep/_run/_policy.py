"""`Policy`: the arguments of `Checkpointer` that decide when and how it saves."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tierkeep._base.settings._checks import setting, switch
from tierkeep._base.settings._table import AUTO, having, passed, value
from tierkeep._run import _stop
from tierkeep.errors import InvalidError

#: The multiples of these settings stay for ever.
KEPT = ("keep_every", "object_keep_every")


@dataclass(slots=True)
class Policy:
    every: int
    #: With `every="auto"`: the bytes a day for the disk and the bucket. `every` is then 1. The
    #: schedule itself is in the core (`checkpointer/auto.rs`).
    auto: tuple[int, ...] | None
    pause_s: float
    capture: str
    #: None: scheduled saves wait for a slow tier, and are skipped during an outage.
    busy: str | None
    max_failures: int
    stop_signals: frozenset[int] | None
    check_state: bool
    #: Whether tierkeep looks for tensors that are identical on several ranks.
    compares_ranks: bool
    #: Nobody has chosen when to save.
    is_default: bool

    @classmethod
    def of(cls, arguments: Mapping[str, Any]) -> Policy:
        """Checks the arguments, and adds environment variables and defaults."""

        def is_set(name: str) -> bool:
            return bool(setting(name, arguments[name], "") != "")

        every, minutes = value("every", arguments), value("every_minutes", arguments)
        is_auto, capture = every == "auto", value("capture", arguments)
        if is_auto and minutes:
            raise InvalidError('every="auto" chooses the time between saves: remove every_minutes')
        for name in () if is_auto else passed(AUTO, arguments):
            raise InvalidError(f'{name} limits only every="auto": pass that, or remove {name}')
        detects = arguments["replicated"] is None and switch("TIERKEEP_REPLICATED", default=True)
        return cls(
            every=1 if is_auto else every,
            auto=tuple(value(name, arguments) for name in having(AUTO)) if is_auto else None,
            pause_s=60 * minutes,
            capture=capture,
            busy=value("busy", arguments) if is_set("busy") else None,
            max_failures=value("max_failures", arguments) or sys.maxsize,
            stop_signals=_stop.numbers(arguments["stop_signals"]),
            check_state=bool(value("check_state", arguments)),
            # A comparison waits for the device, which an overlapped save must not do.
            compares_ranks=detects and capture == "now",
            is_default=not (is_set("every") or is_set("every_minutes")),
        )

    def check_tiers(self, settings: Mapping[str, Any]) -> None:
        """Refuses settings that select by divisibility, which irregular steps would rarely meet."""
        for tier in ("disk", "object"):
            if self.auto and (every := settings.get(f"{tier}_every", 1)) != 1:
                raise InvalidError(
                    f'every="auto" chooses the steps for each tier: remove {tier}_every = {every}. '
                    f"To write less, set {tier}_bytes_per_day_max"
                )

    def kept_multiples(self, settings: Mapping[str, Any]) -> set[int]:
        """The values of `KEPT` whose multiples are saved whatever `every` is."""
        intervals = (settings.get(name) or 0 for name in KEPT)
        return {steps for steps in intervals if steps > self.every}
