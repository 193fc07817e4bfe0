"""The intervals at which each of the other tools is tried."""

from __future__ import annotations

import math

from scenario import Scenario, Setting

#: DLRover's saver sleeps for 1 s if a step's folder is missing, and for 5 s if a shard is.
DLROVER_POLLING_S = 6


def candidates(
    scenario: Scenario, tool: str, stall_s: float, save_s: float, factors: list[float]
) -> list[Setting]:
    def around(steps: int) -> list[int]:
        scaled = (math.floor(steps * f) if f < 1 else math.ceil(steps * f) for f in factors)
        return sorted({max(1, every) for every in scaled})

    young_s = math.sqrt(2 * stall_s * scenario.between_s)
    # Saves that come faster than they are written wait for each other.
    every = max(round(young_s / scenario.step_s), math.ceil(save_s / scenario.step_s))
    if tool != "DLRover":
        return [Setting(tool, steps) for steps in around(every)]

    storage_every = math.ceil((scenario.write_s + DLROVER_POLLING_S) / scenario.step_s)
    pairs = {(steps, storage_every) for steps in around(every)}
    pairs |= {(every, steps) for steps in around(storage_every)}
    return [Setting(tool, *pair) for pair in sorted(pairs)]
