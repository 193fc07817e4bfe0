"""Turns a seed into a job and its starts."""

from __future__ import annotations

import random
from typing import NamedTuple

from nodes_job import PLACES

from comparison.managers.loop import End

MANAGERS = ("torchtitan", "orbax-v0", "orbax-v1")


class Start(NamedTuple):
    nodes: int
    end: End
    #: How many steps it trains before its end begins.
    steps: int
    #: The node that is replaced, or the first of those that get SIGTERM.
    victim: int = 0
    is_attached: bool = True
    requests_step: bool = False
    excludes_data: bool = False


class Plan(NamedTuple):
    seed: int
    manager: str
    way: str
    place: str
    has_installed_agents: bool
    #: Empty for the default, "auto".
    schedule: dict[str, int]
    #: These two are settings of the native saves.
    interval: int
    is_async: bool
    starts: list[Start]


def plan_of(seed: int) -> Plan:
    """Any 21 consecutive seeds have each manager in each place."""
    rng = random.Random(seed)
    place = list(PLACES)[seed % len(PLACES)]
    run, disk, _ = PLACES[place]
    durable = "object_every" if "://" in run and disk is None else "disk_every"
    return Plan(
        seed,
        manager=MANAGERS[seed % len(MANAGERS)],
        way=rng.choice(["run", "attach"]),
        place=place,
        has_installed_agents=rng.random() < 0.3,
        schedule=rng.choice([{}, {}, {"every": 1, durable: 4}, {"every": 2, durable: 6}]),
        interval=rng.choice([4, 5, 7, 9]),
        is_async=rng.random() < 0.6,
        starts=_starts(rng),
    )


def _starts(rng: random.Random) -> list[Start]:
    nodes = rng.choice([1, 3, 3, 3, 3])
    starts = []
    if rng.random() < 0.25:
        starts.append(Start(nodes, End.FINISH, rng.randint(1, 2), is_attached=False))
    interruptions = [end for end in End if end is not End.FINISH]
    ends = rng.choices([*interruptions, End.SIGTERM, End.REPLACE], k=rng.choice([1, 1, 2]))
    has_resized = False
    before = None
    for end in [*ends, End.FINISH]:
        steps = rng.randint(1, 2) if end is End.FINISH else rng.randint(2, 7)
        change = rng.choice(["resize", "request", "exclude", None, None]) if before else None
        if before is End.IN_LAST_SAVE and end is End.FINISH and not has_resized:
            steps = 0  # The same command again, which trains to the same last step.
            change = None
        if change == "resize":
            nodes = 2 if nodes == 3 else 3
            has_resized = True
        # Neither framework restores a data position on another number of ranks.
        excludes = has_resized or change == "exclude"
        victim = rng.randrange(nodes)
        starts.append(Start(nodes, end, steps, victim, True, change == "request", excludes))
        before = end
    return starts
